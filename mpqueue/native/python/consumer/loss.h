/* loss.h - Report items lost to corruption, through on_loss or by raising Corrupt. */
#ifndef MPQ_PYTHON_CONSUMER_LOSS_H
#define MPQ_PYTHON_CONSUMER_LOSS_H

#include "python/handle/objects.h"

/* Reports a loss by passing a Corrupt error to the on_loss callback. If there is no callback, the
 * error is raised, unless `keep` is true. In that case, it is saved for the next reserve to raise.
 * Returns -1 if this function or the callback raised, and otherwise 0. */
int loss_report(struct consumer_object *self, const struct mpq_error *error, bool keep);
/* Raises the Corrupt error that an earlier loss_report() saved, if there is one. */
int loss_raise(struct consumer_object *self);

PyObject *consumer_report_losses(PyObject *object, PyObject *ignored);

#endif
