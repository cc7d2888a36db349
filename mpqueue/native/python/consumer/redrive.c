/* redrive.c - Consumer._redrive() and _redrive_skip().
 *
 * To redrive is to return a dead letter to the queue that it came from.
 *
 * I1. The Item of each moved dead letter is flagged as settled, even if the call then raises. */
#include "python/consumer/redrive.h"

#include "python/support/arguments.h"
#include "python/support/error.h"
#include "python/handle/handle.h"
#include "python/handle/objects.h"
#include "python/handle/role.h"
#include "python/handle/waiter.h"
#include "python/consumer/loss.h"

/* The maximum number of dead letters passed to one mpq_redrive call. */
#define REDRIVE_CHUNK 256

PyObject *consumer_redrive(PyObject *object, PyObject *args)
{
    struct consumer_object *self = (struct consumer_object *)object;
    PyObject *given, *queue, *seconds = nullptr;
    uint64_t timeout = 0, seqs[REDRIVE_CHUNK], tokens[REDRIVE_CHUNK];
    if (!PyArg_ParseTuple(args, "O!O!|O:_redrive", &PyTuple_Type, &given, self->state->queue_type,
                          &queue, &seconds) ||
        (seconds && timeout_parse(seconds, &timeout) < 0))
        return nullptr;
    struct item_object *items[REDRIVE_CHUNK];
    uint32_t count = 0, moved = 0;
    for (; count < REDRIVE_CHUNK && count < PyTuple_Size(given); count++) {
        items[count] = item_check_owner(self, PyTuple_GetItem(given, count));
        if (!items[count])
            return nullptr;
        seqs[count] = items[count]->seq;
        tokens[count] = items[count]->token;
    }
    struct handle *handle = count ? handle_if_open((struct queue_object *)queue) : nullptr;
    if (!handle)
        return count ? nullptr : PyLong_FromLong(0);
    struct role *role = items[0]->role;
    struct mpq_error error;
    struct waiter waiter;
    waiter_begin(&waiter, handle, deadline_after(timeout));
    waiter.producer = timeout == FOREVER ? queue : nullptr;
    mpq_status status = mpq_redrive(role->consumer, seqs, tokens, count, handle->queue,
                                    &waiter.call, &moved, &error);
    const bool gone = status == MPQ_STALE || status == MPQ_CORRUPT;
    status = waiter_end(&waiter, status);
    for (uint32_t i = 0; i < moved || (i == 0 && gone); i++)
        items[i]->settled = 1;
    if (status != MPQ_OK && (status != MPQ_CORRUPT || loss_report(self, &error, false) < 0))
        return PyErr_Occurred() ? nullptr : error_raise(self->state, status, &error);
    return PyLong_FromUnsignedLong(moved);
}

PyObject *consumer_redrive_skip(PyObject *object, PyObject *one)
{
    struct consumer_object *self = (struct consumer_object *)object;
    struct item_object *item = item_check_owner(self, one);
    if (!item)
        return nullptr;
    /* Undo the attempt. An error can be ignored, because a delivery that has ended needs no
     * action. */
    if (!item->settled)
        (void)!mpq_refund_attempt(item->role->consumer, item->seq, item->token, nullptr);
    item->settled = 1;
    Py_RETURN_NONE;
}
