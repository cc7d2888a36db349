/* process.h - Identify the calling process and thread. */
#ifndef MPQ_PYTHON_SUPPORT_PROCESS_H
#define MPQ_PYTHON_SUPPORT_PROCESS_H

#include "python/support/cpython.h"

/* Returns the process ID, normally without a system call. */
pid_t current_pid(void);

bool is_main_thread(void);

#endif
