/* array.c - records: rows of one buffer put as items, and items taken as rows of a segment.
 *
 * What an array is, is known in mpqueue/_core/arrays.py; here are bytes in rows of one length.
 */
#include "python/module.h"

/* (data, size, atomic, timeout, delay): each `size` bytes of data are an item. The result is
 * put_many's. */
PyObject *queue_put_rows(PyObject *object, PyObject *args)
{
    struct queue_object *self = (struct queue_object *)object;
    Py_buffer data;
    Py_ssize_t size;
    int atomic;
    PyObject *seconds, *later, *result = NULL;
    uint64_t timeout, delay;
    if (!PyArg_ParseTuple(args, "y*npOO:_put_rows", &data, &size, &atomic, &seconds, &later))
        return NULL;
    const size_t count = size > 0 ? (size_t)(data.len / size) : 0;
    struct put_batch bundle = {.bytes = (uint64_t)data.len};
    if (size <= 0 || size > UINT32_MAX || count > UINT32_MAX)
        PyErr_SetString(PyExc_ValueError, "a row has 1 to 2**32 - 1 bytes, and so many are there");
    else if (!(bundle.in = PyMem_Calloc(count, sizeof *bundle.in)))
        PyErr_NoMemory();
    else if (timeout_parse(seconds, &timeout) == 0 && delay_parse(later, 0, &delay) == 0 &&
             handle_if_open(self)) {
        for (; bundle.count < count; bundle.count++) {
            bundle.in[bundle.count].body = (const uint8_t *)data.buf + bundle.count * (size_t)size;
            bundle.in[bundle.count].length = (uint32_t)size;
        }
        batch_set_delay(&bundle, delay);
        result = atomic ? batch_put_atomic(self, &bundle, timeout)
                        : batch_put_split(self, &bundle, timeout);
    }
    PyMem_Free(bundle.in);
    PyBuffer_Release(&data);
    return result;
}

/* 1: the run has items; 0: nothing came in time; -1: an exception is set. */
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
        if (status != MPQ_EMPTY && status != MPQ_AGAIN) {
            error_raise(self->state, status, &error);
            return -1;
        }
        if (last || (status == MPQ_EMPTY && timeout == 0))
            return 0;
        const int more = wait_for_items(self, deadline);
        if (more < 0)
            return -1;
        last = more == 0;
    }
}

/* Shows the memory of the run. False without an exception: somebody settled it meanwhile. */
static bool run_show(struct reserved_object *self, const struct mpq_run *run)
{
    const struct mpq_item all = {
        .body = run->body,
        .length = (uint32_t)((run->count - 1) * run->stride + run->length),
        .segment = run->segment,
    };
    self->seq = run->seq;
    self->token = run->token;
    self->stride = run->stride;
    self->length = run->length;
    self->count = run->count;
    self->data = item_exporter(self->role->state, self->role, &all);
    return self->data && item_intact(self->role, &all);
}

/* (type, n, length, timeout): up to n items of `length` bytes; none when nothing came in time. */
PyObject *consumer_reserve_run(PyObject *object, PyObject *args)
{
    struct consumer_object *self = (struct consumer_object *)object;
    PyObject *type, *seconds;
    uint64_t timeout;
    struct mpq_run run = {.count = 0};
    if (!PyArg_ParseTuple(args, "O!IIO:_reserve_run", &PyType_Type, &type, &run.wanted, &run.length,
                          &seconds) ||
        timeout_parse(seconds, &timeout) < 0 || !role_of(self) || loss_raise(self) < 0)
        return NULL;
    for (;;) {
        struct reserved_object *found = reserved_new(self, type);
        const int came = found ? run_wait(self, &run, timeout) : -1;
        bool shown = false;
        if (came == 0)
            shown = (found->data = PyBytes_FromStringAndSize(NULL, 0)) != NULL;
        else if (came > 0)
            shown = run_show(found, &run);
        if (came > 0)
            mpq_segment_release(run.segment);
        if (shown)
            return (PyObject *)found;
        if (found)
            reserved_unreserve(found);
        Py_XDECREF((PyObject *)found);
        if (PyErr_Occurred())
            return NULL;
    }
}
