/* loss.c - Report items lost to corruption, through on_loss or by raising Corrupt.
 *
 * If on_loss is set, it receives each error as soon as a reserve returns it. Otherwise the error is
 * raised. However, a call that has already reserved some items must return them, so it saves the
 * error as pending, and the next call raises it. If the consumer closes first, the pending error is
 * not raised. It is passed to on_loss if the callback has been set by then. Otherwise, the loss is
 * only logged.
 *
 * I1. A pending error is never discarded for a newer error. It becomes that error's __context__. */
#include "python/consumer/loss.h"

#include "python/support/error.h"
#include "python/support/free_threading.h"
#include "python/handle/handle.h"
#include "python/handle/role.h"

/* Calls on_loss(exception) and returns -1 if it raised. A reference to the callback is held during
 * the call, because the callback may unset consumer.on_loss. */
static int loss_callback(PyObject *on_loss, PyObject *exception)
{
    PyObject *callable = Py_NewRef(on_loss);
    PyObject *done = UNLOCKED(PyObject_CallFunctionObjArgs(callable, exception, nullptr));
    Py_DECREF(callable);
    Py_XDECREF(done);
    return done ? 0 : -1;
}

static int loss_deliver(struct consumer_object *self, const struct mpq_error *error, bool keep)
{
    PyObject *exception = error_create(self->state, MPQ_CORRUPT, error);
    if (!exception)
        return -1;
    int result = 0;
    if (self->on_loss) {
        result = loss_callback(self->on_loss, exception);
    } else if (keep) {
        /* Another thread has saved an error too. Chain the two, so that both are reported. */
        if (self->pending)
            PyException_SetContext(exception, self->pending);
        self->pending = Py_NewRef(exception);
    } else {
        PyErr_SetObject((PyObject *)Py_TYPE(exception), exception);
        result = -1;
    }
    Py_DECREF(exception);
    return result;
}

int loss_report(struct consumer_object *self, const struct mpq_error *error, bool keep)
{
    events_report((struct queue_object *)self->queue);
    if (signals_check() == 0)
        return loss_deliver(self, error, keep);
    /* A signal handler raised an exception, which must propagate. The core reports each loss only
     * once, so first pass the loss to on_loss or save it for the next call. */
    PyObject *raised = PyErr_GetRaisedException();
    if (loss_deliver(self, error, true) < 0)
        error_report((PyObject *)self);
    PyErr_SetRaisedException(raised);
    return -1;
}

int loss_raise(struct consumer_object *self)
{
    PyObject *exception = self->pending;
    if (LIKELY(!exception))
        return 0;
    self->pending = nullptr;
    raise_instance(exception);
    return -1;
}

/* Passes the Corrupt errors that have not been reported yet to on_loss, before the consumer closes.
 * Returns -1 if the callback raised. */
static int loss_report_pending(struct consumer_object *self)
{
    struct mpq_error error;
    PyObject *exception = self->pending;
    if (self->on_loss && exception) {
        self->pending = nullptr;
        const int result = loss_callback(self->on_loss, exception);
        Py_DECREF(exception);
        if (result < 0)
            return -1;
    }
    if (!self->on_loss || role_check(self->role, nullptr) != MPQ_OK ||
        !mpq_take_pending_loss(self->role->consumer, &error))
        return 0;
    return loss_report(self, &error, false);
}

PyObject *consumer_report_losses(PyObject *object, PyObject *Py_UNUSED(ignored))
{
    struct consumer_object *self = (struct consumer_object *)object;
    if (!self->role || role_check(self->role, nullptr) != MPQ_OK)
        Py_RETURN_NONE;
    events_report((struct queue_object *)self->queue);
    if (loss_report_pending(self) < 0)
        return nullptr;
    Py_RETURN_NONE;
}
