/* sigterm.h - Let the interval policy's timers flush before SIGTERM kills the process. */
#ifndef MPQ_LOG_SIGTERM_H
#define MPQ_LOG_SIGTERM_H

#include <stdbool.h>

/* Makes a fatal SIGTERM wait, for a limited time, for the matching mpq_sigterm_release(). */
void mpq_sigterm_hold(void);
void mpq_sigterm_release(void);

/* Returns true if SIGTERM is waiting to kill the process. */
bool mpq_sigterm_pending(void);

#endif
