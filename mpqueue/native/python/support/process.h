/* process.h - Identify the calling process and thread. */
#ifndef MPQ_PYTHON_SUPPORT_PROCESS_H
#define MPQ_PYTHON_SUPPORT_PROCESS_H

#include "python/support/cpython.h"

/* Returns a number that distinguishes this process from its ancestors, normally without a system
 * call. The process ID is not enough: after a program has daemonized, the kernel can give the ID of
 * the original process to one of the daemon's children. */
uint64_t process_key(void);

/* Returns a positive number that identifies this thread. Unlike a thread ID, it is never reused. */
uint64_t thread_key(void);

bool is_main_thread(void);

#endif
