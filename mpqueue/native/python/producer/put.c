/* put.c - Queue.put, put_nowait, put_many and _put_rows.
 *
 * A put publishes its items and then waits for a flush if the durability policy requires one.
 * If the queue has no codec and the put does not have to wait, putting a small bytes object keeps
 * the GIL and allocates only the returned int.
 *
 * I1. A put checks that the handle is open after encoding, because an encoder can close the
 *     queue. */
#include "python/producer/put.h"

#include <string.h>

#include "python/support/arguments.h"
#include "python/support/error.h"
#include "python/support/free_threading.h"
#include "python/support/headers.h"
#include "python/support/state.h"
#include "python/handle/handle.h"
#include "python/handle/objects.h"
#include "python/checks/put_retry.h"
#include "python/producer/delay.h"
#include "python/producer/put_batch.h"
#include "python/producer/put_dedup.h"
#include "python/producer/put_imported.h"
#include "python/producer/put_wait.h"

#define BATCH_WITH_GIL 64 /* a batch with more items is copied with the GIL released */

/* ---- bodies ---------------------------------------------------------------------------------- */

/* Detects buffers that contain pointers, which a consumer cannot use. In a PEP 3118 format, 'O'
 * denotes an object and '&', 'P' or 'X' a pointer, except in a field name, which is enclosed in
 * colons. ctypes adds 'z' and 'Z' for string pointers, but 'Z' before a floating-point type means
 * "complex". */
static bool holds_pointers(PyObject *object)
{
    Py_buffer view;
    bool found = false, name = false;
    if (PyObject_GetBuffer(object, &view, PyBUF_FULL_RO) < 0) {
        error_ignore(); /* NumPy cannot export a format for datetime64 or StringDType. */
        PyObject *dtype = PyObject_GetAttrString(object, "dtype");
        PyObject *flag = dtype ? PyObject_GetAttrString(dtype, "hasobject") : nullptr;
        if (!flag)
            error_ignore();
        found = flag == Py_True;
        Py_XDECREF(flag);
        Py_XDECREF(dtype);
        return found;
    }
    for (const char *at = view.format; at && *at && !found; at++) {
        name ^= *at == ':';
        found = !name && (strchr("O&PXz", *at) || (*at == 'Z' && !strspn(at + 1, "efdg")));
    }
    PyBuffer_Release(&view);
    return found;
}

/* Raises TypeError for a NumPy masked array, whose buffer does not include the mask. */
static int refuse_masked(PyObject *object)
{
    /* MaskedArray is defined in Python, so built-in types such as bytearray need no lookup. */
    if (!PyType_HasFeature(Py_TYPE(object), Py_TPFLAGS_HEAPTYPE))
        return 0;
    PyObject *module = PyDict_GetItemString(PyImport_GetModuleDict(), "numpy.ma");
    if (!module || !PyModule_Check(module))
        return 0;
    PyObject *type = PyDict_GetItemString(PyModule_GetDict(module), "MaskedArray");
    if (!type || !PyType_Check(type) || !PyObject_TypeCheck(object, (PyTypeObject *)type))
        return 0;
    return FAIL(PyExc_TypeError,
                "a MaskedArray cannot be stored as bytes without losing its mask; replace the "
                "masked values with filled(), or keep the mask with toflex()");
}

/* Like PyObject_GetBuffer, but raises TypeError if the object cannot be used as a body. */
static int body_get_buffer(PyObject *object, Py_buffer *view, int flags)
{
    /* Reject a str even if it has a buffer. A numpy.str_ would otherwise be stored as UTF-32. */
    const bool buffer = PyObject_CheckBuffer(object) && !PyUnicode_Check(object);
    if (buffer) {
        if (refuse_masked(object) < 0 || PyObject_GetBuffer(object, view, flags) < 0)
            return -1;
        if (view->itemsize < (Py_ssize_t)sizeof(PyObject *) || !holds_pointers(object))
            return 0;
        PyBuffer_Release(view);
    }
    PyObject *name = PyType_GetName(Py_TYPE(object));
    if (name)
        PyErr_Format(PyExc_TypeError,
                     "an item must be a bytes-like object, not %U%s; encode it first, or give the "
                     "queue a codec",
                     name, buffer ? " that contains Python objects or pointers" : "");
    Py_XDECREF(name);
    return -1;
}

PyObject *module_body_of(PyObject *Py_UNUSED(module), PyObject *object)
{
    Py_buffer view;
    if (body_get_buffer(object, &view, PyBUF_FULL_RO) < 0)
        return nullptr;
    PyBuffer_Release(&view);
    return PyBytes_FromObject(object);
}

/* Points *in at the object's bytes. The caller must release `view` if view->obj is not NULL. */
[[gnu::always_inline]] static inline int body_borrow(struct state *state, PyObject *object,
                                                     struct mpq_item_in *in, Py_buffer *view)
{
    Py_ssize_t size;
    view->obj = nullptr;
    in->ext = nullptr;
    in->ext_length = 0;
    in->delayed = false;
    in->enqueued_at = 0;
    if (LIKELY(PyBytes_CheckExact(object))) {
        in->body = PyBytes_AsString(object);
        size = Py_SIZE(object);
    } else {
        if (body_get_buffer(object, view, PyBUF_SIMPLE) < 0) {
            view->obj = nullptr;
            return -1;
        }
        in->body = view->buf;
        size = view->len;
    }
    if (UNLIKELY((uint64_t)size > UINT32_MAX)) {
        if (view->obj)
            PyBuffer_Release(view);
        error_format(
            state, MPQ_TOO_LARGE,
            "an item of %zd bytes is too large for the file format (4 GiB); split the item", size);
        return -1;
    }
    in->length = (uint32_t)size;
    return 0;
}

/* ---- one item -------------------------------------------------------------------------------- */

static mpq_status one_claim(struct queue_object *self, const struct mpq_item_in *in,
                            uint64_t timeout, uint64_t *seq, uint64_t *ticket,
                            struct mpq_error *error)
{
    struct mpq_queue *queue = self->handle->queue;
    if (LIKELY(in->length <= GIL_BYTES)) {
        const mpq_status status = mpq_put_try(queue, in, seq, ticket, error);
        /* If the queue is full, make the blocking call below even with a timeout of 0, because only
         * that call counts the rejected put in the statistics. */
        if (LIKELY(status != MPQ_AGAIN && status != MPQ_FULL))
            return status;
    }
    return put_wait(self, in, 1, nullptr, deadline_after(timeout), seq, ticket, error);
}

static PyObject *one_put(struct queue_object *self, const struct mpq_item_in *in, uint64_t timeout,
                         bool drop, bool keyed, bool delayed)
{
    uint64_t seq, ticket;
    struct mpq_error error;
    bool duplicate = false;
    mpq_status status =
        UNLIKELY(keyed) ? dedup_claim(self, in, timeout, true, &seq, &duplicate, &ticket, &error)
                        : one_claim(self, in, timeout, &seq, &ticket, &error);
    if (UNLIKELY(duplicate) && (status == MPQ_OK || status == MPQ_FLUSH) &&
        retry_duplicate_check(self->handle, seq, delayed, false) < 0)
        return nullptr;
    if (status == MPQ_FLUSH) {
        status = flush_wait(self, ticket, &error);
        if (UNLIKELY(status == MPQ_INTERRUPTED))
            return raise_with_accepted(1);
        if (UNLIKELY(status != MPQ_OK))
            error.accepted = 1;
    }
    if (LIKELY(status == MPQ_OK))
        return PyLong_FromUnsignedLongLong(seq);
    if (status == MPQ_FULL && drop) {
        if (!self->handle->closing)
            mpq_count_dropped(self->handle->queue);
        Py_RETURN_NONE;
    }
    return error_raise(self->state, status, &error);
}

static PyObject *object_put(struct queue_object *self, PyObject *object, uint64_t timeout,
                            bool drop, PyObject *headers, PyObject *key, uint64_t delay)
{
    struct mpq_item_in in;
    Py_buffer view;
    PyObject *encoded = nullptr, *result = nullptr;
    uint8_t *ext = nullptr;
    if (self->encode) {
        /* Hold a reference to the encoder during the call, because the encoder may reassign
         * queue._encode. */
        PyObject *encode = Py_NewRef(self->encode);
        object = encoded = UNLOCKED(PyObject_CallFunctionObjArgs(encode, object, nullptr));
        Py_DECREF(encode);
        if (!encoded)
            return nullptr;
    }
    if (body_borrow(self->state, object, &in, &view) == 0) {
        const bool keyed = key && key != Py_None;
        if ((!headers || headers == Py_None ||
             (headers_encode(headers, &ext, &in.ext_length) == 0 &&
              retry_headers_refuse((PyObject *)self, object, ext, in.ext_length) == 0)) &&
            (!keyed || dedup_key_append(self->handle, key, &ext, &in.ext_length) == 0) &&
            delay_append(delay, &ext, &in) == 0) {
            in.ext = ext;
            /* Check that the queue is open only now, because the steps above can run Python code
             * that closes it. */
            if (LIKELY(handle_if_open(self) != nullptr))
                result = one_put(self, &in, timeout, drop, keyed, delay != 0);
        }
        PyMem_Free(ext);
        if (view.obj)
            PyBuffer_Release(&view);
    }
    Py_XDECREF(encoded);
    return result;
}

/* The fast path for a put whose only argument is the item. */
static inline PyObject *plain_put(struct queue_object *self, PyObject *object, uint64_t timeout)
{
    if (UNLIKELY(self->encode || !PyBytes_CheckExact(object) || Py_SIZE(object) > GIL_BYTES))
        return object_put(self, object, timeout, false, nullptr, nullptr, 0);
    const struct mpq_item_in in = {.body = PyBytes_AsString(object),
                                   .length = (uint32_t)Py_SIZE(object)};
    return handle_if_open(self) ? one_put(self, &in, timeout, false, false, false) : nullptr;
}

static int on_full_parse(struct state *state, PyObject *object, bool *drop)
{
    *drop = false;
    if (!object || object == state->raise)
        return 0;
    if (PyUnicode_Check(object)) {
        if (object == state->drop || PyUnicode_Compare(object, state->drop) == 0) {
            *drop = true;
            return 0;
        }
        if (PyUnicode_Compare(object, state->raise) == 0)
            return 0;
    }
    return FAIL(PyExc_ValueError, "on_full must be 'raise' or 'drop', not %R", object);
}

/* Parses `block`, the second argument of put(). It must be None or equal to True or False. If every
 * object were accepted, a mistaken call such as put(topic, payload) would succeed and discard the
 * payload. */
static int block_parse(PyObject *object, bool *block)
{
    if (flag_parse(object, block) < 0)
        return -1;
    if (!object || object == Py_None)
        return 0;
    const int is_flag = PyObject_RichCompareBool(object, *block ? Py_True : Py_False, Py_EQ);
    if (is_flag != 0)
        return is_flag < 0 ? -1 : 0;
    return FAIL(PyExc_TypeError,
                "put() takes one item, and its second argument, block, must be True or False, not "
                "a value of %R; combine several values into one item, and pass options by keyword",
                Py_TYPE(object));
}

PyObject *queue_put(PyObject *object, PyObject *const *args, Py_ssize_t nargs, PyObject *kwnames)
{
    struct queue_object *self = (struct queue_object *)object;
    if (LIKELY(nargs == 1 && !kwnames))
        return plain_put(self, args[0], FOREVER);
    PyObject *given[ARGUMENTS_MAX];
    bool block = true, drop;
    uint64_t timeout, delay;
    if (arguments_parse(self->state, SIGNATURE_PUT, args, nargs, kwnames, given) < 0 ||
        block_parse(given[1], &block) < 0 || timeout_parse(given[2], &timeout) < 0 ||
        on_full_parse(self->state, given[3], &drop) < 0 || delay_parse(given[6], 0, &delay) < 0)
        return nullptr;
    if (drop && (!given[2] || given[2] == Py_None))
        block = false; /* on_full="drop" waits only if a timeout is given */
    return object_put(self, given[0], block ? timeout : 0, drop, given[4], given[5], delay);
}

PyObject *queue_put_nowait(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                           PyObject *kwnames)
{
    struct queue_object *self = (struct queue_object *)object;
    if (LIKELY(nargs == 1 && !kwnames))
        return plain_put(self, args[0], 0);
    PyObject *given[ARGUMENTS_MAX];
    bool drop;
    uint64_t delay;
    if (arguments_parse(self->state, SIGNATURE_PUT_NOWAIT, args, nargs, kwnames, given) < 0 ||
        on_full_parse(self->state, given[1], &drop) < 0 || delay_parse(given[4], 0, &delay) < 0)
        return nullptr;
    return object_put(self, given[0], 0, drop, given[2], given[3], delay);
}

/* ---- two-phase put --------------------------------------------------------------------------- */

/* Implements Queue._claim(), which publishes an encoded body without waiting for its flush. The
 * docstring in python/queue/queue.c describes the arguments and the result. */
PyObject *queue_claim(PyObject *object, PyObject *args)
{
    struct queue_object *self = (struct queue_object *)object;
    PyObject *body, *headers, *wait, *key = Py_None, *delay_arg = Py_None, *metadata = Py_None;
    PyObject *result = nullptr;
    int import_key = 0;
    if (!PyArg_ParseTuple(args, "OOO|OOOp:_claim", &body, &headers, &wait, &key, &delay_arg,
                          &metadata, &import_key))
        return nullptr;
    struct mpq_item_in in;
    Py_buffer view;
    uint64_t timeout, delay, seq, ticket;
    if (timeout_parse(wait, &timeout) < 0 || delay_parse(delay_arg, 0, &delay) < 0 ||
        body_borrow(self->state, body, &in, &view) < 0)
        return nullptr;
    uint8_t *ext = nullptr;
    struct mpq_error error;
    const bool keyed = key != Py_None;
    if ((headers == Py_None || headers_encode(headers, &ext, &in.ext_length) == 0) &&
        (!keyed || dedup_key_append(self->handle, key, &ext, &in.ext_length) == 0) &&
        delay_append(delay, &ext, &in) == 0 &&
        (metadata == Py_None || imported_metadata_append(metadata, import_key, &ext, &in) == 0) &&
        handle_if_open(self)) {
        in.ext = ext;
        mpq_status status = MPQ_AGAIN;
        bool duplicate = false;
        if (keyed)
            status =
                dedup_claim(self, &in, timeout, wait != Py_None, &seq, &duplicate, &ticket, &error);
        else if (wait != Py_None)
            status = one_claim(self, &in, timeout, &seq, &ticket, &error);
        else if (in.length <= GIL_BYTES)
            status = mpq_put_try(self->handle->queue, &in, &seq, &ticket, &error);
        /* If an imported item that has an original ID is a duplicate, `mpqueue import` puts that
         * item again under another deduplication key. Any other duplicate is discarded, so check
         * that the put was not meant to retry an item (see checks/put_retry.c). */
        const bool imported = metadata != Py_None;
        const bool discarded =
            duplicate && !(imported && PyObject_Length(PyTuple_GetItem(metadata, 0)) != 0);
        const uint64_t original = duplicate ? seq : 0;
        if (duplicate && imported)
            seq = 0;
        if (discarded && (status == MPQ_OK || status == MPQ_FLUSH) &&
            retry_duplicate_check(self->handle, original, in.delayed, false) < 0)
            result = nullptr;
        else if (status == MPQ_OK)
            result = Py_BuildValue("(KO)", (unsigned long long)seq, Py_None);
        else if (status == MPQ_FLUSH)
            result = Py_BuildValue("(KK)", (unsigned long long)seq, (unsigned long long)ticket);
        else if (wait == Py_None && (status == MPQ_AGAIN || status == MPQ_FULL))
            result = Py_NewRef(Py_None);
        else
            error_raise(self->state, status, &error);
    }
    PyMem_Free(ext);
    if (view.obj)
        PyBuffer_Release(&view);
    return result;
}

PyObject *module_repeat_put(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *put, *timeout;
    int yields;
    if (!PyArg_ParseTuple(args, "OpO:repeat_put", &put, &yields, &timeout))
        return nullptr;
    mpq_put_set_repeat(true, yields);
    PyObject *result = UNLOCKED(PyObject_CallFunctionObjArgs(put, timeout, nullptr));
    mpq_put_set_repeat(false, false);
    return result;
}

PyObject *queue_count_full(PyObject *object, PyObject *Py_UNUSED(ignored))
{
    struct queue_object *self = (struct queue_object *)object;
    if (!handle_if_open(self))
        return nullptr;
    mpq_count_full(self->handle->queue);
    Py_RETURN_NONE;
}

PyObject *queue_count_dropped(PyObject *object, PyObject *Py_UNUSED(ignored))
{
    struct queue_object *self = (struct queue_object *)object;
    if (!handle_if_open(self))
        return nullptr;
    mpq_count_dropped(self->handle->queue);
    Py_RETURN_NONE;
}

PyObject *queue_await_flush(PyObject *object, PyObject *number)
{
    struct queue_object *self = (struct queue_object *)object;
    uint64_t ticket;
    if (number_parse(number, "ticket", &ticket) < 0 || (!self->handle && !handle_if_open(self)))
        return nullptr;
    struct mpq_error error;
    /* The item is already published, so wait even if the handle has been closed. */
    mpq_status status = flush_wait(self, ticket, &error);
    if (status == MPQ_OK)
        Py_RETURN_NONE;
    if (status == MPQ_INTERRUPTED)
        return raise_with_accepted(1);
    error.accepted = 1;
    return error_raise(self->state, status, &error);
}

/* ---- many items ------------------------------------------------------------------------------ */

static void batch_release(struct put_batch *batch)
{
    if (batch->views)
        for (uint32_t i = 0; i < batch->count; i++)
            if (batch->views[i].obj)
                PyBuffer_Release(&batch->views[i]);
    PyMem_Free(batch->views);
    PyMem_Free(batch->delays);
    PyMem_Free(batch->in);
    Py_XDECREF(batch->objects);
}

/* Returns 1 if `type` is a pydantic model that does not override __iter__(), and otherwise 0. */
static int iterates_over_fields(PyObject *type)
{
    if (!PyType_HasFeature((PyTypeObject *)type, Py_TPFLAGS_HEAPTYPE))
        return 0;
    PyObject *method = PyObject_GetAttrString(type, "__iter__");
    PyObject *module = method ? PyObject_GetAttrString(method, "__module__") : nullptr;
    if (!module)
        PyErr_Clear();
    const int result =
        module && PyUnicode_Check(module) && PyUnicode_EqualToUTF8(module, "pydantic.main");
    Py_XDECREF(module);
    Py_XDECREF(method);
    return result;
}

/* Returns 1 for a mapping, data frame or pydantic model, 0 for any other object, or -1 on error.
 * Iterating over these yields keys, column names or (name, value) pairs instead of items. */
static int iterates_over_keys(PyObject *items)
{
    PyObject *type = (PyObject *)Py_TYPE(items);
    if (iterates_over_fields(type))
        return 1;
    if (PyList_CheckExact(items) || PyTuple_CheckExact(items))
        return 0;
    const int has_keys = PyObject_HasAttrStringWithError(items, "keys");
    if (has_keys <= 0)
        return has_keys;
    int is_frame = PyObject_HasAttrStringWithError(type, "columns");
    if (is_frame > 0)
        is_frame = PyObject_HasAttrStringWithError(type, "ndim");
    return is_frame != 0 ? is_frame : is_mapping(items);
}

/* Encodes the values in the iterable `items` and returns their bodies as a tuple. An iterator or
 * encoder may reuse one mutable object, so each body is copied before the next value is
 * requested. */
static PyObject *bodies_collect(PyObject *items, PyObject *encode)
{
    const int keyed = iterates_over_keys(items);
    if (keyed < 0)
        return nullptr;
    if (keyed || PyBytes_Check(items) || PyByteArray_Check(items) || PyUnicode_Check(items))
        return PyErr_Format(PyExc_TypeError,
                            "put_many() takes an iterable of items, not one item of %R; "
                            "use put() or pass a list",
                            (PyObject *)Py_TYPE(items));
    PyObject *iterator = PyObject_GetIter(items);
    PyObject *bodies = iterator ? PyList_New(0) : nullptr, *value;
    while (bodies && (value = PyIter_Next(iterator))) {
        PyObject *encoded =
            encode ? PyObject_CallFunctionObjArgs(encode, value, nullptr) : Py_NewRef(value);
        PyObject *body = encoded ? module_body_of(nullptr, encoded) : nullptr;
        if (!body || PyList_Append(bodies, body) < 0)
            Py_CLEAR(bodies);
        Py_XDECREF(body);
        Py_XDECREF(encoded);
        Py_DECREF(value);
    }
    PyObject *tuple = PyErr_Occurred() ? nullptr : PyList_AsTuple(bodies);
    Py_XDECREF(bodies);
    Py_XDECREF(iterator);
    return tuple;
}

PyObject *module_bodies_of(PyObject *module, PyObject *args)
{
    (void)module;
    PyObject *items, *encode;
    if (!PyArg_ParseTuple(args, "OO", &items, &encode))
        return nullptr;
    return UNLOCKED(bodies_collect(items, encode == Py_None ? nullptr : encode));
}

static int batch_init(struct queue_object *self, PyObject *items, PyObject *encode,
                      struct put_batch *batch)
{
    memset(batch, 0, sizeof *batch);
    const bool borrow = !encode && (PyList_CheckExact(items) || PyTuple_CheckExact(items));
    batch->objects = borrow ? PySequence_Tuple(items) : UNLOCKED(bodies_collect(items, encode));
    if (!batch->objects)
        return -1;
    Py_ssize_t count = PyTuple_Size(batch->objects);
    if ((uint64_t)count > UINT32_MAX)
        return FAIL(PyExc_OverflowError,
                    "put_many() accepts at most 2**32 - 1 items; split the batch");
    batch->in = PyMem_Malloc((size_t)count * sizeof *batch->in);
    if (!batch->in)
        return FAIL_NO_MEMORY();
    for (Py_ssize_t i = 0; i < count; i++) {
        PyObject *object = PyTuple_GetItem(batch->objects, i);
        Py_buffer view;
        if (body_borrow(self->state, object, &batch->in[i], &view) < 0)
            return -1;
        if (view.obj) {
            if (!batch->views &&
                !(batch->views = PyMem_Calloc((size_t)count, sizeof *batch->views))) {
                PyBuffer_Release(&view);
                return FAIL_NO_MEMORY();
            }
            batch->views[i] = view;
        }
        batch->bytes += batch->in[i].length;
        batch->count++;
    }
    return 0;
}

static mpq_status batch_claim(struct queue_object *self, const struct mpq_item_in *in,
                              uint32_t count, bool with_gil, uint64_t deadline, uint64_t *first,
                              uint64_t *ticket, struct mpq_error *error)
{
    struct mpq_queue *queue = self->handle->queue;
    if (with_gil) {
        mpq_status status = mpq_put_batch_try(queue, in, count, first, ticket, error);
        /* If the queue is full, make the blocking call below even with a timeout of 0, because only
         * that call counts the rejected put in the statistics. */
        if (status != MPQ_AGAIN && status != MPQ_FULL)
            return status;
    }
    return put_wait(self, in, count, nullptr, deadline, first, ticket, error);
}

static PyObject *batch_put_atomic(struct queue_object *self, struct put_batch *batch,
                                  uint64_t timeout)
{
    uint64_t first, ticket;
    struct mpq_error error;
    bool with_gil = batch->count <= BATCH_WITH_GIL && batch->bytes <= GIL_BYTES;
    mpq_status status = batch_claim(self, batch->in, batch->count, with_gil,
                                    deadline_after(timeout), &first, &ticket, &error);
    if (status == MPQ_FLUSH) {
        status = flush_wait(self, ticket, &error);
        if (status == MPQ_INTERRUPTED)
            return raise_with_accepted(batch->count);
        if (status != MPQ_OK)
            error.accepted = batch->count;
    }
    if (status != MPQ_OK)
        return error_raise(self->state, status, &error);
    return range_new(first, batch->count);
}

/* Puts the items in as many atomic batches as needed, and returns a list with the range of sequence
 * numbers of each batch. After an error, earlier batches stay in the queue and the exception's
 * `accepted` attribute counts their items. */
static PyObject *batch_put_split(struct queue_object *self, struct put_batch *batch,
                                 uint64_t timeout)
{
    uint64_t deadline = deadline_after(timeout), ticket = 0;
    uint32_t done = 0;
    bool needs_flush = false;
    struct mpq_error error;
    mpq_status status = MPQ_OK;
    PyObject *ranges = PyList_New(0);
    while (ranges && done < batch->count) {
        uint64_t first;
        const struct mpq_item_in *in = batch->in + done;
        if (!handle_if_open(self)) { /* another thread closed the queue */
            Py_DECREF(ranges);
            return done != 0 ? raise_with_accepted(done) : nullptr;
        }
        const struct put_part part =
            put_next_part(self, in, batch->count - done, deadline, status, needs_flush);
        const uint32_t fit = part.count;
        status = put_wait(self, in, fit, nullptr, part.deadline_ns, &first, &ticket, &error);
        if (put_prepare_to_wait(self, part, &needs_flush, ticket, &status, &error))
            continue;
        if (status != MPQ_OK && status != MPQ_FLUSH)
            break;
        needs_flush |= status == MPQ_FLUSH;
        status = MPQ_OK;
        done += fit;
        PyObject *range = range_new(first, fit);
        if (!range || PyList_Append(ranges, range) < 0)
            Py_CLEAR(ranges);
        Py_XDECREF(range);
    }
    if (needs_flush && ranges && !PyErr_Occurred()) {
        struct mpq_error failure;
        mpq_status flushed = flush_wait(self, ticket, &failure);
        if (flushed != MPQ_OK) {
            status = flushed;
            error = failure;
        }
    }
    if (status == MPQ_OK)
        return ranges;
    Py_XDECREF(ranges);
    error.accepted = done;
    error_raise(self->state, status, &error);
    return raise_partial_put(done, batch->count);
}

/* Implements put_many() and _put_encoded(). If `encoded` is true, the items are already encoded,
 * and the `delay` argument may be a tuple with one delay per item. */
static PyObject *many_put(struct queue_object *self, PyObject *encode, bool encoded,
                          PyObject *const *args, Py_ssize_t nargs, PyObject *kwnames)
{
    PyObject *given[ARGUMENTS_MAX];
    bool atomic = true, block = true;
    uint64_t timeout, delay = 0;
    if (arguments_parse(self->state, SIGNATURE_PUT_MANY, args, nargs, kwnames, given) < 0 ||
        flag_parse(given[1], &atomic) < 0 || flag_parse(given[2], &block) < 0 ||
        timeout_parse(given[3], &timeout) < 0)
        return nullptr;
    PyObject *each = encoded && given[5] && PyTuple_Check(given[5]) ? given[5] : nullptr;
    if (!each && delay_parse(given[5], 0, &delay) < 0)
        return nullptr;
    struct put_batch batch;
    PyObject *result = nullptr;
    if (batch_init(self, given[0], encode, &batch) == 0 && handle_if_open(self) &&
        (!each || batch_set_delays(&batch, each) == 0)) {
        batch_set_delay(&batch, delay);
        if (!block)
            timeout = 0;
        if (given[4] && given[4] != Py_None)
            result = batch_put_dedup(self, &batch, given[4], atomic, timeout);
        else if (!atomic)
            result = batch_put_split(self, &batch, timeout);
        else if (batch.count == 0)
            result = range_new(0, 0);
        else
            result = batch_put_atomic(self, &batch, timeout);
    }
    batch_release(&batch);
    return result;
}

PyObject *queue_put_many(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                         PyObject *kwnames)
{
    struct queue_object *self = (struct queue_object *)object;
    /* Hold a reference during the put, because the encoder may reassign queue._encode. */
    PyObject *encode = Py_XNewRef(self->encode);
    PyObject *result = many_put(self, encode, false, args, nargs, kwnames);
    Py_XDECREF(encode);
    return result;
}

PyObject *queue_put_encoded(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                            PyObject *kwnames)
{
    return many_put((struct queue_object *)object, nullptr, true, args, nargs, kwnames);
}

/* Implements Queue._put_rows(data, size, atomic, timeout, delay), which splits the buffer `data`
 * into items of `size` bytes each and puts them. */
PyObject *queue_put_rows(PyObject *object, PyObject *args)
{
    struct queue_object *self = (struct queue_object *)object;
    Py_buffer data;
    Py_ssize_t size;
    int atomic;
    PyObject *seconds, *delay_arg, *result = nullptr;
    uint64_t timeout, delay;
    if (!PyArg_ParseTuple(args, "y*npOO:_put_rows", &data, &size, &atomic, &seconds, &delay_arg))
        return nullptr;
    const size_t count = size > 0 ? (size_t)(data.len / size) : 0;
    struct put_batch batch = {.bytes = (uint64_t)data.len};
    if (size <= 0 || size > UINT32_MAX || count > UINT32_MAX)
        PyErr_Format(PyExc_ValueError,
                     "cannot put %zu rows of %zd bytes; a row must have at least 1 byte, and both "
                     "numbers must be less than 2**32",
                     count, size);
    else if (!(batch.in = PyMem_Calloc(count, sizeof *batch.in)))
        PyErr_NoMemory();
    else if (timeout_parse(seconds, &timeout) == 0 && delay_parse(delay_arg, 0, &delay) == 0 &&
             handle_if_open(self)) {
        for (; batch.count < count; batch.count++) {
            batch.in[batch.count].body = (const uint8_t *)data.buf + batch.count * (size_t)size;
            batch.in[batch.count].length = (uint32_t)size;
        }
        batch_set_delay(&batch, delay);
        result = atomic ? batch_put_atomic(self, &batch, timeout)
                        : batch_put_split(self, &batch, timeout);
    }
    PyMem_Free(batch.in);
    PyBuffer_Release(&data);
    return result;
}
