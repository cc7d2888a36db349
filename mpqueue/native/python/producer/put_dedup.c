/* put_dedup.c - Puts with deduplication keys.
 *
 * A str key is equivalent to its UTF-8 bytes. The key is stored in the frame's extension, and
 * the core skips an item whose key is among the last key_window keys that it accepted.
 *
 * I1. If the handle has a cipher, deduplication keys are encrypted before the core sees them. */
#include "python/producer/put_dedup.h"

#include "python/support/arguments.h"
#include "python/support/error.h"
#include "python/support/extension.h"
#include "python/handle/handle.h"
#include "python/checks/put_retry.h"
#include "python/producer/put_wait.h"

/* Validates a deduplication key and points *bytes at its contents, which the `key` object owns. */
static int key_bytes(PyObject *key, const char **bytes, size_t *length)
{
    Py_ssize_t size;
    if (PyBytes_Check(key)) {
        *bytes = PyBytes_AsString(key);
        size = PyBytes_Size(key);
    } else if (PyUnicode_Check(key)) {
        *bytes = PyUnicode_AsUTF8AndSize(key, &size);
        if (!*bytes) {
            if (PyErr_ExceptionMatches(PyExc_UnicodeEncodeError))
                PyErr_Format(PyExc_ValueError,
                             "key %A cannot be encoded as UTF-8; pass it as bytes", key);
            return -1;
        }
    } else {
        return FAIL(PyExc_TypeError, "key must be bytes or str, not %R", (PyObject *)Py_TYPE(key));
    }
    if (size == 0 || size > (Py_ssize_t)MPQ_DEDUP_KEY_MAX)
        return FAIL(PyExc_ValueError, "key must have 1 to %d bytes, not %zd",
                    (int)MPQ_DEDUP_KEY_MAX, size);
    *length = (size_t)size;
    return 0;
}

/* Validates a deduplication key and returns the bytes to store, which are encrypted if the handle
 * has a cipher. Returns NULL with an exception set on failure, which includes a put that tries to
 * retry an item with `key=item.key` (see retry_key_refuse()). */
static PyObject *key_stored(struct handle *handle, PyObject *key)
{
    const char *bytes;
    size_t length;
    if (key_bytes(key, &bytes, &length) < 0)
        return nullptr;
    PyObject *stored;
    if (handle && handle->cipher)
        stored =
            PyObject_CallMethod(handle->cipher, "encrypt_key", "y#", bytes, (Py_ssize_t)length);
    else
        stored = PyBytes_Check(key) ? Py_NewRef(key)
                                    : PyBytes_FromStringAndSize(bytes, (Py_ssize_t)length);
    if (stored && handle && retry_key_refuse(handle, key, stored) < 0)
        Py_CLEAR(stored);
    return stored;
}

static int stored_append(PyObject *stored, uint8_t **ext, uint16_t *ext_length)
{
    const char *bytes = PyBytes_AsString(stored);
    if (!bytes)
        return -1;
    const size_t length = (size_t)PyBytes_Size(stored);
    const size_t total = *ext_length + ENTRY_BYTES(length);
    if (total > EXTENSION_MAX)
        return FAIL(PyExc_ValueError,
                    "headers and key exceed 61,440 bytes; move large values into the item's body");
    uint8_t *grown = PyMem_Realloc(*ext, total);
    if (!grown)
        return FAIL_NO_MEMORY();
    entry_write(grown + *ext_length, MPQ_EXT_KEY, bytes, length);
    *ext = grown;
    *ext_length = (uint16_t)total;
    return 0;
}

int dedup_key_append(struct handle *handle, PyObject *key, uint8_t **ext, uint16_t *ext_length)
{
    PyObject *stored = key_stored(handle, key);
    const int result = stored ? stored_append(stored, ext, ext_length) : -1;
    Py_XDECREF(stored);
    return result;
}

mpq_status dedup_claim(struct queue_object *self, const struct mpq_item_in *in, uint64_t timeout,
                       bool may_wait, uint64_t *seq, bool *duplicate, uint64_t *ticket,
                       struct mpq_error *error)
{
    struct mpq_queue *queue = self->handle->queue;
    struct mpq_dedup_batch keyed;
    mpq_status status = mpq_dedup_batch_init(queue, &keyed, in, 1, error);
    if (status != MPQ_OK)
        return status;
    status = MPQ_AGAIN;
    if (in->length <= GIL_BYTES)
        status = mpq_put_dedup(queue, &keyed, nullptr, ticket, error);
    if (may_wait && (status == MPQ_FULL || status == MPQ_AGAIN))
        status =
            put_wait(self, nullptr, 0, &keyed, deadline_after(timeout), nullptr, ticket, error);
    *seq = keyed.keys[0].seq;
    *duplicate = keyed.keys[0].duplicate;
    mpq_dedup_batch_free(queue, &keyed);
    return status;
}

PyObject *queue_check_key(PyObject *object, PyObject *key)
{
    struct queue_object *self = (struct queue_object *)object;
    PyObject *stored = handle_if_open(self) ? key_stored(self->handle, key) : nullptr;
    if (!stored)
        return nullptr;
    Py_DECREF(stored);
    if (!handle_if_open(self)) /* key_stored() can run Python code that closes the handle. */
        return nullptr;
    const struct mpq_item_in none = {};
    struct mpq_dedup_batch keyed;
    struct mpq_error error;
    const mpq_status status = mpq_dedup_batch_init(self->handle->queue, &keyed, &none, 1, &error);
    if (status != MPQ_OK)
        return error_raise(self->state, status, &error);
    mpq_dedup_batch_free(self->handle->queue, &keyed);
    Py_RETURN_NONE;
}

/* ---- batches --------------------------------------------------------------------------------- */

/* Applies key_stored() to each deduplication key other than None and returns the results as a
 * tuple. Returns NULL with an exception set on failure. */
static PyObject *keys_stored(struct handle *handle, PyObject *key_list)
{
    PyObject *keys = PySequence_Tuple(key_list);
    PyObject *result = keys ? PyTuple_New(PyTuple_Size(keys)) : nullptr;
    for (Py_ssize_t i = 0; result && i < PyTuple_Size(keys); i++) {
        PyObject *key = PyTuple_GetItem(keys, i);
        PyObject *stored = key == Py_None ? Py_NewRef(key) : key_stored(handle, key);
        if (!stored || PyTuple_SetItem(result, i, stored) < 0)
            Py_CLEAR(result);
    }
    Py_XDECREF(keys);
    return result;
}

/* Adds each deduplication key to the extension of its item in the batch. Returns the buffer that
 * holds the new extensions, which the caller must free after the put. */
static uint8_t *keys_encode(PyObject *keys, struct put_batch *batch)
{
    size_t total = 1;
    if ((uint64_t)PyTuple_Size(keys) != batch->count) {
        PyErr_Format(PyExc_ValueError,
                     "got %u items and %zd keys; pass one key, or None, for each item",
                     (unsigned)batch->count, PyTuple_Size(keys));
        return nullptr;
    }
    for (uint32_t i = 0; i < batch->count; i++) {
        PyObject *key = PyTuple_GetItem(keys, (Py_ssize_t)i);
        if (key == Py_None)
            continue;
        const Py_ssize_t length = PyBytes_Size(key);
        if (length < 0)
            return nullptr;
        total += batch->in[i].ext_length + ENTRY_BYTES(length);
    }
    uint8_t *buffer = PyMem_Malloc(total), *at = buffer;
    if (!buffer) {
        PyErr_NoMemory();
        return nullptr;
    }
    for (uint32_t i = 0; i < batch->count; i++) {
        struct mpq_item_in *in = &batch->in[i];
        PyObject *key = PyTuple_GetItem(keys, (Py_ssize_t)i);
        if (key == Py_None)
            continue;
        const size_t length = (size_t)PyBytes_Size(key);
        if (in->ext_length != 0)
            memcpy(at, in->ext, in->ext_length);
        entry_write(at + in->ext_length, MPQ_EXT_KEY, PyBytes_AsString(key), length);
        in->ext = at;
        in->ext_length = (uint16_t)(in->ext_length + ENTRY_BYTES(length));
        at += in->ext_length;
    }
    return buffer;
}

/* Appends the sequence number of each item in the batch `keyed` to the Python list `seqs`, and
 * records at the same index of `duplicates` whether the item was a duplicate. */
static int seqs_append(PyObject *seqs, bool *duplicates, const struct mpq_dedup_batch *keyed)
{
    for (uint32_t i = 0; i < keyed->count; i++) {
        duplicates[PyList_Size(seqs)] = keyed->keys[i].duplicate;
        PyObject *seq = PyLong_FromUnsignedLongLong(keyed->keys[i].seq);
        const int failed = !seq || PyList_Append(seqs, seq) < 0;
        Py_XDECREF(seq);
        if (failed)
            return -1;
    }
    return 0;
}

static mpq_status batch_put(struct queue_object *self, const struct mpq_item_in *in, uint32_t count,
                            uint64_t deadline, PyObject *seqs, bool *duplicates, uint64_t *ticket,
                            struct mpq_error *error)
{
    struct mpq_queue *queue = self->handle->queue;
    struct mpq_dedup_batch keyed;
    PyThreadState *thread = PyEval_SaveThread();
    mpq_status status = mpq_dedup_batch_init(queue, &keyed, in, count, error);
    PyEval_RestoreThread(thread);
    const bool initialized = status == MPQ_OK;
    if (initialized)
        status = put_wait(self, nullptr, 0, &keyed, deadline, nullptr, ticket, error);
    if ((status == MPQ_OK || status == MPQ_FLUSH) && seqs_append(seqs, duplicates, &keyed) < 0)
        /* MPQ_INTERRUPTED tells the caller that a Python exception is already set. */
        status = MPQ_INTERRUPTED;
    if (initialized)
        mpq_dedup_batch_free(queue, &keyed);
    return status;
}

PyObject *batch_put_dedup(struct queue_object *self, struct put_batch *batch, PyObject *key_list,
                          bool atomic, uint64_t timeout)
{
    const uint64_t deadline = deadline_after(timeout);
    uint64_t ticket = 0, newest = 0;
    uint32_t done = 0;
    bool needs_flush = false;
    struct mpq_error error;
    mpq_status status = MPQ_OK;
    if (PyUnicode_Check(key_list) || PyBytes_Check(key_list))
        return PyErr_Format(PyExc_TypeError,
                            "keys must be an iterable with a key for each item, not one key");
    bool *duplicates = PyMem_Calloc(batch->count, sizeof *duplicates);
    PyObject *keys = !duplicates ? PyErr_NoMemory() : keys_stored(self->handle, key_list);
    uint8_t *buffer = keys ? keys_encode(keys, batch) : nullptr;
    PyObject *seqs = buffer ? PyList_New(0) : nullptr;
    while (seqs && done < batch->count) {
        const struct mpq_item_in *in = batch->in + done;
        if (!handle_if_open(self)) { /* another thread closed the queue */
            status = MPQ_INTERRUPTED;
            break;
        }
        const struct put_part part =
            atomic ? (struct put_part){batch->count, deadline}
                   : put_next_part(self, in, batch->count - done, deadline, status, needs_flush);
        status =
            batch_put(self, in, part.count, part.deadline_ns, seqs, duplicates, &ticket, &error);
        if (status == MPQ_OK || status == MPQ_FLUSH) {
            needs_flush |= status == MPQ_FLUSH;
            newest = ticket > newest ? ticket : newest;
            status = MPQ_OK;
            done += part.count;
        } else if (!put_prepare_to_wait(self, part, &needs_flush, newest, &status, &error)) {
            break;
        }
    }
    if (needs_flush && !PyErr_Occurred()) {
        struct mpq_error failure;
        const mpq_status flushed = flush_wait(self, newest, &failure);
        if (flushed != MPQ_OK) {
            status = flushed;
            error = failure;
        }
    }
    PyMem_Free(buffer);
    Py_XDECREF(keys);
    for (uint32_t i = 0; seqs && status == MPQ_OK && i < batch->count; i++)
        if (duplicates[i] &&
            retry_duplicate_check(self->handle, PyLong_AsUnsignedLongLong(PyList_GetItem(seqs, i)),
                                  batch->in[i].delayed, batch->count > 1) < 0)
            Py_CLEAR(seqs);
    PyMem_Free(duplicates);
    if (status == MPQ_OK)
        return seqs || done == 0 ? seqs : raise_with_accepted(done);
    if (!seqs)
        return nullptr;
    Py_DECREF(seqs);
    error.accepted = done;
    error_raise(self->state, status, &error);
    return atomic && done == 0 ? nullptr : raise_partial_put(done, batch->count);
}
