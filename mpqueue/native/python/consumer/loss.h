/* loss.h - Report items lost to corruption, through on_loss or by raising Corrupt. */
#ifndef MPQ_PYTHON_CONSUMER_LOSS_H
#define MPQ_PYTHON_CONSUMER_LOSS_H

#include "python/handle/objects.h"

/* Reports a loss as a Corrupt error, in one of these ways:
 * - If the on_loss callback is set, passes the error to it.
 * - Otherwise, if `keep` is true, saves the error for the next reserve to raise.
 * - Otherwise, raises the error.
 *
 * Signal handlers run before the loss is reported. Returns -1 if this function, the callback or a
 * signal handler raised, and otherwise 0. */
int loss_report(struct consumer_object *self, const struct mpq_error *error, bool keep);
/* Raises the Corrupt error that an earlier loss_report() saved and returns -1. Returns 0 if there
 * is none. */
int loss_raise(struct consumer_object *self);

PyObject *consumer_report_losses(PyObject *object, PyObject *ignored);

#endif
