/* put_retry.c - Refuse a put that retries an item but would be discarded as its duplicate.
 *
 * An application might try to retry an item with `q.put(item.value, key=item.key)`. The queue would
 * discard that put as a duplicate, the application would ack the original item, and the job would
 * be lost. An ordinary duplicate put must still succeed, so a put is treated as a retry only in
 * these cases:
 *
 * - Its key is the very object that `Item.key` last returned in this thread, for the same queue.
 * - It has a delay, and it duplicates an item that this process is processing: one that is in
 *   flight and has been read by any thread or task, or the item of the job that the process runs.
 * - It copies the `once-id` header of an item that an inbox is processing. See _core/retries.py.
 *
 * I1. A refused put adds no items, with one exception: if one item of a batch with a delay is
 *     refused, the other items of the batch are put. The error message says whether that
 *     happened. */
#include "python/module.h"

static int refuse(const char *path, bool others_put)
{
    return FAIL(PyExc_ValueError,
                "%s: this put has the deduplication key of the item being processed, so it would "
                "be discarded as a duplicate; %s. Retry the item with "
                "item.nack(delay=...), or put it with a different key",
                path, others_put ? "only the other items were put" : "nothing was put");
}

/* Returns the key that Item.key last returned in this thread, if it was for the queue at `path`. */
static PyObject *last_key(struct state *state, const char *path)
{
    PyObject *thread = PyThreadState_GetDict();
    PyObject *last = thread ? PyDict_GetItem(thread, (PyObject *)state->item_type) : NULL;
    const bool found = last && strcmp(PyBytes_AsString(PyTuple_GetItem(last, 1)), path) == 0;
    return found ? PyTuple_GetItem(last, 0) : NULL;
}

PyObject *retry_key_remember(struct state *state, PyObject *key, const char *path)
{
    PyObject *previous = last_key(state, path);
    if (previous && PyObject_RichCompareBool(previous, key, Py_EQ) == 1)
        return Py_NewRef(previous);
    /* A retry is recognized by the identity of its key, so return a new object. Python would
     * otherwise use one shared object for all equal one-byte keys. */
    const Py_ssize_t size = PyBytes_Size(key);
    PyObject *copy = size < 0 ? NULL : PyBytes_FromStringAndSize(NULL, size);
    if (!copy)
        return NULL;
    memcpy(PyBytes_AsString(copy), PyBytes_AsString(key), (size_t)size);
    PyObject *thread = PyThreadState_GetDict(), *last = Py_BuildValue("(Oy)", copy, path);
    if (!last || (thread && PyDict_SetItem(thread, (PyObject *)state->item_type, last) < 0))
        Py_CLEAR(copy);
    Py_XDECREF(last);
    return copy;
}

int retry_key_refuse(struct state *state, PyObject *key, const char *path)
{
    return last_key(state, path) == key ? refuse(path, false) : 0;
}

int retry_delayed_refuse(const struct handle *handle, uint64_t seq, bool others_put)
{
    bool processing = false;
    for (const struct item_object *item = handle->items; item; item = item->next)
        processing |= item->seq == seq && !item->settled && item->started;
    if (!processing) {
        PyObject *module = PyImport_ImportModule("mpqueue._core.retries");
        PyObject *result = module ? PyObject_CallMethod(module, "is_job", "y#K",
                                                        (const char *)mpq_uuid(handle->queue),
                                                        (Py_ssize_t)16, (unsigned long long)seq)
                                  : NULL;
        Py_XDECREF(module);
        if (!result)
            return -1;
        processing = result == Py_True;
        Py_DECREF(result);
    }
    return processing ? refuse(mpq_path(handle->queue), others_put) : 0;
}

int retry_headers_refuse(PyObject *queue, PyObject *body, PyObject *headers)
{
    if (!PyDict_Check(headers) || !PyDict_GetItemString(headers, "once-id"))
        return 0;
    PyObject *module = PyImport_ImportModule("mpqueue._core.retries");
    PyObject *result =
        module ? PyObject_CallMethod(module, "check_put", "OOO", queue, body, headers) : NULL;
    Py_XDECREF(module);
    Py_XDECREF(result);
    return result ? 0 : -1;
}
