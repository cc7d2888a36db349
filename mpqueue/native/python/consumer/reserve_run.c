/* reserve_run.c - Reserve items as the rows of an array, without copying.
 *
 * A run is a series of equal-length items that are adjacent in one segment. This file handles
 * only bytes. NumPy support is in mpqueue/_core/arrays.py.
 *
 * I1. If reserved items cannot be returned to the Python caller, they are released to the queue
 *     without counting an attempt. */
#include "python/consumer/reserve_run.h"

#include "python/support/arguments.h"
#include "python/support/error.h"
#include "python/handle/objects.h"
#include "python/handle/handle.h"
#include "python/handle/role.h"
#include "python/item/body.h"
#include "python/item/lease.h"
#include "python/item/reserved.h"
#include "python/consumer/loss.h"
#include "python/consumer/reserve.h"

/* Reserves a run of adjacent items, waiting up to `timeout` nanoseconds for the first item. Returns
 * 1 if items were reserved, 0 on timeout, or -1 with an exception set. */
static int run_wait(struct consumer_object *self, struct mpq_run *run, uint64_t timeout)
{
    const uint64_t deadline = deadline_after(timeout);
    for (bool last = false;;) {
        struct mpq_error error;
        mpq_status status = role_check(self->role, &error);
        if (status == MPQ_OK)
            status = mpq_reserve_run(self->role->consumer, run, &error);
        if (status == MPQ_OK)
            return 1;
        if (status == MPQ_CORRUPT) {
            if (loss_report(self, &error, false) < 0)
                return -1;
            continue;
        }
        if (status != MPQ_EMPTY && status != MPQ_AGAIN)
            return FAIL_STATUS(self->state, status, &error);
        if (last || (status == MPQ_EMPTY && timeout == 0)) {
            events_report((struct queue_object *)self->queue);
            return 0;
        }
        const int more = wait_for_items(self, deadline);
        if (more < 0)
            return -1;
        last = more == 0;
    }
}

/* Fills in the batch `self` with the items of `run` and a view of their memory. Returns false on
 * failure. A failure without an exception means that another thread resolved the items, and the
 * caller should reserve again. */
static bool run_export(struct reserved_object *self, const struct mpq_run *run)
{
    const struct mpq_item all = {
        .seq = run->seq,
        .body = run->body,
        .length = (uint32_t)((run->count - 1) * run->stride + run->length),
        .segment = run->segment,
    };
    self->seq = run->seq;
    self->token = run->token;
    self->stride = run->stride;
    self->length = run->length;
    self->count = run->count;
    self->data = item_exporter(self->role, &all);
    return self->data && item_intact(self->role, &all, run->count);
}

/* Implements Consumer._reserve_run(type, n, length, timeout), which reserves up to n adjacent items
 * of `length` bytes each. Returns a batch of class `type`, which is empty on timeout. */
PyObject *consumer_reserve_run(PyObject *object, PyObject *args)
{
    struct consumer_object *self = (struct consumer_object *)object;
    PyObject *type, *seconds;
    uint64_t timeout;
    struct mpq_run run = {.count = 0};
    if (!PyArg_ParseTuple(args, "O!IIO:_reserve_run", &PyType_Type, &type, &run.wanted, &run.length,
                          &seconds) ||
        timeout_parse(seconds, &timeout) < 0 || !role_of(self) || loss_raise(self) < 0)
        return nullptr;
    for (;;) {
        struct reserved_object *found = reserved_new(self, type);
        const int reserved = found ? run_wait(self, &run, timeout) : -1;
        bool exported = false;
        if (reserved == 0)
            exported = (found->data = PyBytes_FromStringAndSize(nullptr, 0)) != nullptr;
        else if (reserved > 0)
            exported = run_export(found, &run);
        if (reserved > 0)
            mpq_segment_release(run.segment);
        if (exported) {
            redelivery_report(self->role);
            return (PyObject *)found;
        }
        if (found)
            reserved_unreserve(found);
        Py_XDECREF((PyObject *)found);
        if (PyErr_Occurred())
            return nullptr;
    }
}
