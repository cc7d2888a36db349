/* put_retry.c - Refuse a put that retries an item but would be discarded as its duplicate.
 *
 * An application might try to retry an item with `q.put(item.value, key=item.key)`. The queue would
 * discard that put as a duplicate, the application would ack the original item, and the job would
 * be lost. An ordinary duplicate put must still succeed, so a put is treated as a retry only in
 * these cases:
 *
 * - Its key is the very object that `Item.key` last returned in this thread, for the same queue,
 * and the queue still remembers that key.
 * - It has a delay, and it duplicates the item of the job that this process runs, or an item in
 *   flight that the calling thread or asyncio task owns. The owner is the thread or task that
 *   entered the item's `with` block or, until then, the last one that read the item.
 * - It copies the `once-id` header of an item that an inbox is processing. See _core/retries.py.
 *
 * Without a delay, the second case only logs a warning. That put may be a retry, but a crawler
 * makes the same call for a page that links to itself. The first case also logs a warning if the
 * key comes from the first delivery of an item in another queue. That item may be returning from a
 * retry queue, or it may be a real duplicate that arrived by a second route.
 *
 * I1. A refused put adds no items, with one exception: if one item of a batch with a delay is
 *     refused, the other items of the batch are put. The error message says whether that
 *     happened. */
#include "python/module.h"

#include <stdlib.h>

static int refuse(const char *path, bool others_put)
{
    return FAIL(PyExc_ValueError,
                "%s: this put has the deduplication key of the item being processed, so it would "
                "be discarded as a duplicate; %s. Retry the item with "
                "item.nack(delay=...), or put it with a different key",
                path, others_put ? "only the other items were put" : "nothing was put");
}

static int warn(PyObject *retries, const char *path)
{
    PyObject *result =
        PyObject_CallMethod(retries, "warn_same_key", "N", PyUnicode_DecodeFSDefault(path));
    Py_XDECREF(result);
    return result ? 0 : -1;
}

/* Returns the tuple (key, queue path, attempts) for the last use of Item.key in this thread. */
static PyObject *last_read(struct state *state)
{
    PyObject *thread = PyThreadState_GetDict();
    return thread ? PyDict_GetItem(thread, (PyObject *)state->item_type) : NULL;
}

static bool is_from(PyObject *last, const char *path)
{
    return strcmp(PyBytes_AsString(PyTuple_GetItem(last, 1)), path) == 0;
}

static PyObject *key_object(PyObject *last, PyObject *key, const char *path)
{
    PyObject *previous = last && is_from(last, path) ? PyTuple_GetItem(last, 0) : NULL;
    if (previous && PyObject_RichCompareBool(previous, key, Py_EQ) == 1)
        return Py_NewRef(previous);
    /* A retry is recognized by the identity of its key, so return a new object. Python would
     * otherwise use one shared object for all equal one-byte keys. */
    const Py_ssize_t size = PyBytes_Size(key);
    PyObject *copy = size < 0 ? NULL : PyBytes_FromStringAndSize(NULL, size);
    if (copy)
        memcpy(PyBytes_AsString(copy), PyBytes_AsString(key), (size_t)size);
    return copy;
}

PyObject *retry_key_remember(const struct item_object *item, PyObject *key)
{
    struct state *state = item->role->state;
    const char *path = mpq_path(item->role->handle->queue);
    PyObject *copy = key_object(last_read(state), key, path), *thread = PyThreadState_GetDict();
    PyObject *last = copy ? Py_BuildValue("(OyI)", copy, path, (unsigned)item->attempts) : NULL;
    if (!last || (thread && PyDict_SetItem(thread, (PyObject *)state->item_type, last) < 0))
        Py_CLEAR(copy);
    Py_XDECREF(last);
    return copy;
}

int retry_key_refuse(struct handle *handle, PyObject *key, PyObject *stored)
{
    PyObject *last = last_read(handle->state);
    if (!last || PyTuple_GetItem(last, 0) != key)
        return 0;
    const char *path = mpq_path(handle->queue), *bytes = PyBytes_AsString(stored);
    const bool own = is_from(last, path), repeated = PyLong_AsLong(PyTuple_GetItem(last, 2)) > 1;
    if (!bytes || handle_join(handle) < 0)
        return -1;
    if ((repeated && !own) ||
        !mpq_dedup_contains(handle->queue, (const uint8_t *)bytes, (size_t)PyBytes_Size(stored)))
        return 0;
    if (own)
        return refuse(path, false);
    PyObject *module = PyImport_ImportModule("mpqueue._core.retries");
    const int result = module ? warn(module, path) : -1;
    Py_XDECREF(module);
    return result;
}

void retry_owner_record(struct item_object *item, bool entering)
{
    size_t length;
    if ((item->blocks && !entering) || !item_ext_find(item, MPQ_EXT_KEY, &length))
        return;
    struct state *state = item->role->state;
    const bool in_loop = may_run_loop(state);
    PyObject *reference = NULL;
    if (in_loop) { /* An item that a callback of the loop reads has no owner. */
        PyObject *asyncio = PyImport_GetModule(state->asyncio_name);
        PyObject *task = asyncio ? PyObject_CallMethod(asyncio, "current_task", NULL) : NULL;
        reference = task && task != Py_None ? PyWeakref_NewRef(task, NULL) : NULL;
        error_ignore();
        Py_XDECREF(task);
        Py_XDECREF(asyncio);
    }
    PyObject *previous = item->owner_task;
    item->owner_task = reference;
    item->owner_thread = in_loop ? 0 : PyThread_get_thread_ident();
    Py_XDECREF(previous);
}

/* Returns whether the item is unsettled, has an owner, and was put as `seq`. A requeued or redriven
 * item has a new seq, but its deduplication key still refers to the seq in its ID. */
static bool is_original(const struct item_object *item, uint64_t seq)
{
    if (item->settled || !(item->owner_task || item->owner_thread))
        return false;
    if (item->seq == seq || item->origin_seq == seq)
        return true;
    size_t length;
    const uint8_t *origin = item_ext_find(item, MPQ_EXT_ORIGIN, &length);
    if (!origin || length < 32)
        return false;
    uint64_t epoch, first;
    memcpy(&epoch, origin + 16, sizeof epoch);
    memcpy(&first, origin + 24, sizeof first);
    return first == seq && memcmp(origin, mpq_item_uuid(item->role->handle->queue, epoch), 16) == 0;
}

/* Returns 1 if the caller owns the item that was put as `seq`, 0 if not, or -1 on error. */
static int caller_owns(const struct handle *handle, uint64_t seq, PyObject *retries)
{
    const struct item_object *item = handle->items;
    while (item && !is_original(item, seq))
        item = item->next;
    if (!item)
        return 0;
    PyObject *caller = PyObject_CallMethod(retries, "caller", NULL), *task;
    unsigned long thread;
    int owns = caller && PyArg_ParseTuple(caller, "kO", &thread, &task) ? 0 : -1;
    /* Search again, because the call may have changed the list. Python shares the weak references
     * to an object that have no callback, so they can be compared by identity. */
    for (item = handle->items; item && owns == 0; item = item->next)
        owns = is_original(item, seq) && (item->owner_thread == thread || item->owner_task == task);
    Py_XDECREF(caller);
    return owns;
}

int retry_duplicate_check(const struct handle *handle, uint64_t seq, bool delayed, bool others_put)
{
    /* Duplicates are common, so do not call Python in a process that only produces. The worker of a
     * pool has already imported the module. */
    PyObject *name = PyUnicode_FromString("mpqueue._core.retries");
    PyObject *module = name ? PyImport_GetModule(name) : NULL;
    if (!module && !PyErr_Occurred() && (handle->items || getenv("MPQUEUE_ID")))
        module = PyImport_Import(name);
    Py_XDECREF(name);
    if (!module)
        return PyErr_Occurred() ? -1 : 0;
    PyObject *is_job =
        PyObject_CallMethod(module, "is_job", "y#K", (const char *)mpq_uuid(handle->queue),
                            (Py_ssize_t)16, (unsigned long long)seq);
    int owns = !is_job ? -1 : is_job == Py_True ? 1 : caller_owns(handle, seq, module);
    if (owns > 0 && !delayed)
        owns = warn(module, mpq_path(handle->queue));
    Py_XDECREF(is_job);
    Py_XDECREF(module);
    return owns > 0 ? refuse(mpq_path(handle->queue), others_put) : owns;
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
