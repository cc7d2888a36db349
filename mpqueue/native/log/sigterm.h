/* sigterm.h - Let the interval policy's timers flush before SIGTERM kills the process. */
#ifndef MPQ_LOG_SIGTERM_H
#define MPQ_LOG_SIGTERM_H

#include <stdbool.h>

/* Keeps SIGTERM from killing the process until the matching mpq_sigterm_release() is called or a
 * timeout expires. */
void mpq_sigterm_hold(void);
void mpq_sigterm_release(void);

/* Returns true if SIGTERM has arrived and will kill the process once all holds are released. */
bool mpq_sigterm_pending(void);

#endif
