/* sigterm.h - Let the interval policy's timers flush before SIGTERM kills the process. */
#ifndef MPQ_LOG_SIGTERM_H
#define MPQ_LOG_SIGTERM_H

/* Postpones the default action of SIGTERM until every call of this function has been matched by a
 * call of mpq_sigterm_release(), but for at most about 500 ms after the signal arrives. This has no
 * effect if the application handles or ignores SIGTERM. */
void mpq_sigterm_hold(void);
void mpq_sigterm_release(void);

/* Returns true if SIGTERM has arrived and will kill the process after the last
 * mpq_sigterm_release(). */
bool mpq_sigterm_pending(void);

#endif
