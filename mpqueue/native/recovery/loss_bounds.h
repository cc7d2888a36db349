/* loss_bounds.h - Bounds on lost items, read from the previous control file. */
#ifndef MPQ_RECOVERY_LOSS_BOUNDS_H
#define MPQ_RECOVERY_LOSS_BOUNDS_H

#include "include/mpq.h"
#include "recovery/generations.h"

/* Lifetime totals recovered from a control file that is outdated or partly corrupt. */
struct mpq_loss_bounds {
    uint64_t accepted; /* number of items, or 0 if unknown */
    uint64_t position; /* tail position if the file belongs to the current boot, or 0 */
    uint64_t floor, floor_position; /* 0 to use the cursor's values */
    uint64_t settled;
    bool settled_known;
};

mpq_status mpq_loss_bounds_read(struct mpq_queue *queue, const struct mpq_meta_slot *meta,
                                const char *boot_id, struct mpq_loss_bounds *bounds,
                                struct mpq_error *error);

/* Loads the current boot's acks from the previous control file into the ack window. A dry run needs
 * this because it cannot write those acks to the cursor first. */
mpq_status mpq_loss_bounds_load_acks(struct mpq_queue *queue, const struct mpq_meta_slot *meta,
                                     const char *boot_id, struct mpq_loss_bounds *bounds,
                                     struct mpq_error *error);

/* A restore leaves newer segments in place. Those of another epoch do not continue the restored
 * history, and a rebuild would count the sequence numbers in between as lost items. They are moved
 * only if meta and the old control agree on the epoch, and are then removed from `found`. */
mpq_status mpq_quarantine_abandoned(struct mpq_queue *queue, const struct mpq_meta_slot *meta,
                                    struct mpq_generations *found, struct mpq_error *error);

#endif
