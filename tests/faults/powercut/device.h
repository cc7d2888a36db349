/* device.h - Expose the store as a block device, using a loop device backed by a FUSE file. */
#ifndef DEVICE_H
#define DEVICE_H

#include <sys/types.h>

#include "store.h"

struct device {
    pid_t server;
    char folder[512]; /* where the FUSE filesystem is mounted */
    char loop[32]; /* /dev/loopN, "" before it is attached */
};

/* Starts the FUSE server, moves the caller into a private mount namespace, mounts `folder` and
 * attaches a loop device. Exits with status 3 if the machine does not support this, or with status
 * 2 if the device would not forward flushes. */
void device_start(struct device *device, struct store *store, const char *folder);
/* Detaches the loop device, unmounts the FUSE filesystem and stops the server. */
void device_stop(struct device *device);
/* These mount and unmount the filesystem on the device. They return 0 or an errno value. */
int device_mount(const struct device *device, const char *folder, const char *type,
                 const char *options);
int device_unmount(const char *folder);

#endif
