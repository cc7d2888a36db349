/* put_retry.c - Refuse a put that retries an item but would be discarded as its duplicate.
 *
 * An application might try to retry an item with `q.put(item.value, key=item.key)`. The queue would
 * discard that put as a duplicate, the application would ack the original item, and the job would
 * be lost. An ordinary duplicate put must still succeed, so a put is treated as a retry only in
 * these cases:
 *
 * - Its key is the very object that `Item.key` last returned in this thread, for the same queue,
 *   and the queue still remembers that key.
 * - It has a delay, and duplicates the item that the caller is processing.
 * - It is made while the caller handles an exception from processing an item, and duplicates that
 *   item (see suggests_retry() in _core/retries.py).
 * - It copies the `once-id` header of an item that an inbox is processing. See _core/retries.py.
 *
 * In a worker, the item being processed is that of the running job. Elsewhere, it is the last item
 * with a key that the caller's thread or task read, provided that the item is still in flight.
 *
 * A put that may be either a retry or an ordinary duplicate is discarded with a warning. The cases
 * are:
 *
 * - It duplicates an item that is being processed, but matches none of the rules above.
 * - It has a delay, and this process has already read the original item or a later keyed item.
 * - Its key is the `Item.key` of an item in another queue, and that item is on its first attempt.
 *
 * I1. A refused put adds no items, with one exception: retry_duplicate_check() runs after the put,
 *     so if it refuses one item of a batch, the other items are already in the queue. The error
 *     message says whether that happened. */
#include "python/checks/put_retry.h"

#include "python/support/error.h"
#include "python/support/headers.h"
#include "python/support/state.h"
#include "python/handle/handle.h"

#include <stdlib.h>

static int refuse(const char *path, bool others_put)
{
    return FAIL(PyExc_ValueError,
                "%s: this put has the deduplication key of the item being processed, so it would "
                "be discarded as a duplicate; %s. Put it with a different key or, if you have an "
                "Item, retry it with item.nack(delay=...)",
                path,
                others_put ? "the duplicate was not put, but the rest of the batch was"
                           : "nothing was put");
}

static int warn(PyObject *retries, const char *path)
{
    PyObject *result =
        PyObject_CallMethod(retries, "warn_same_key", "N", PyUnicode_DecodeFSDefault(path));
    Py_XDECREF(result);
    return result ? 0 : -1;
}

/* Returns the tuple (key, queue path, attempts) that retry_key_remember() last saved in this
 * thread, or NULL if there is none. */
static PyObject *last_read(struct state *state)
{
    PyObject *thread = PyThreadState_GetDict();
    return thread ? PyDict_GetItem(thread, (PyObject *)state->item_type) : nullptr;
}

static bool is_from(PyObject *last, const char *path)
{
    return strcmp(PyBytes_AsString(PyTuple_GetItem(last, 1)), path) == 0;
}

static PyObject *key_object(PyObject *last, PyObject *key, const char *path)
{
    PyObject *previous = last && is_from(last, path) ? PyTuple_GetItem(last, 0) : nullptr;
    if (previous && PyObject_RichCompareBool(previous, key, Py_EQ) == 1)
        return Py_NewRef(previous);
    /* Create a unique bytes object, because retry_key_refuse() recognizes Item.key by its identity.
     * Python normally shares one object among all equal one-byte values, so an unrelated put with
     * key=b"a" would be mistaken for a put with Item.key. Allocating the object first and filling
     * it afterward prevents that sharing. */
    const Py_ssize_t size = PyBytes_Size(key);
    PyObject *copy = size < 0 ? nullptr : PyBytes_FromStringAndSize(nullptr, size);
    if (copy)
        memcpy(PyBytes_AsString(copy), PyBytes_AsString(key), (size_t)size);
    return copy;
}

PyObject *retry_key_remember(const struct item_object *item, PyObject *key)
{
    struct state *state = item->role->state;
    const char *path = mpq_path(item->role->handle->queue);
    PyObject *copy = key_object(last_read(state), key, path), *thread = PyThreadState_GetDict();
    PyObject *last = copy ? Py_BuildValue("(OyI)", copy, path, (unsigned)item->attempts) : nullptr;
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

/* The hash table handle->reads finds the Item that a discarded put duplicates. It contains every
 * Item that has a deduplication key and that the application has read. Each Item is listed under
 * its current and original seqs. For example, if item 5 is requeued as item 9, a put with the same
 * key is still reported as a duplicate of item 5. */
#define READ_BUCKETS 16381u
#define READ_LINKS 3

struct read_link {
    struct read_link *next, **link; /* `link` is the address of the pointer to this entry. */
    const struct item_object *item;
    uint64_t seq;
};

/* Returns the seq that the item had when it was first put, which is part of its id. If the item was
 * first put into another queue, returns its current seq instead. */
static uint64_t first_seq(const struct item_object *item)
{
    size_t length;
    const uint8_t *origin = item_ext_find(item, MPQ_EXT_ORIGIN, &length);
    if (!origin || length < 32)
        return item->seq;
    uint64_t epoch, first;
    memcpy(&epoch, origin + 16, sizeof epoch);
    memcpy(&first, origin + 24, sizeof first);
    const uint8_t *uuid = mpq_item_uuid(item->role->handle->queue, epoch);
    return memcmp(origin, uuid, 16) == 0 ? first : item->seq;
}

/* Adds an item to handle->reads. Returns false if memory runs out. */
static bool index_read(struct item_object *item)
{
    struct handle *handle = item->role->handle;
    if (!handle->reads)
        handle->reads = PyMem_Calloc(READ_BUCKETS, sizeof(struct read_link *));
    item->read_links = handle->reads ? PyMem_Calloc(READ_LINKS, sizeof(struct read_link)) : nullptr;
    const uint64_t seqs[READ_LINKS] = {item->seq, item->origin_seq, first_seq(item)};
    for (int i = 0; item->read_links && i < READ_LINKS; i++) {
        if (i > 0 && (seqs[i] == 0 || seqs[i] == item->seq))
            continue;
        struct read_link *at = &item->read_links[i];
        struct read_link **bucket = &handle->reads[seqs[i] % READ_BUCKETS];
        *at = (struct read_link){.next = *bucket, .link = bucket, .item = item, .seq = seqs[i]};
        if (at->next)
            at->next->link = &at->next;
        *bucket = at;
    }
    return item->read_links != nullptr;
}

void retry_read_forget(struct item_object *item)
{
    for (struct read_link *at = item->read_links; at < item->read_links + READ_LINKS; at++)
        if (at->link && (*at->link = at->next))
            at->next->link = at->link;
    PyMem_Free(item->read_links);
}

void retry_read_record(struct item_object *item, bool entering)
{
    size_t length;
    if (item->settled || (item->blocks && !entering) || !item_ext_find(item, MPQ_EXT_KEY, &length))
        return;
    PyObject *record =
        function_import(&item->role->state->record_read, "mpqueue._core.retries", "record_read");
    const char *uuid = (const char *)mpq_uuid(item->role->handle->queue);
    const unsigned long long seq = item->seq;
    PyObject *read_id =
        record ? PyObject_CallFunction(record, "y#K", uuid, (Py_ssize_t)16, seq) : nullptr;
    if (!read_id)
        error_ignore();
    else if (item->read_id || index_read(item))
        field_replace(&item->read_id, read_id);
    else
        Py_DECREF(read_id);
}

/* Returns item->read_id of the unsettled Item in handle->reads whose current or original seq is
 * `seq`, or None if there is no such Item. The reference is borrowed. */
static PyObject *find_read(const struct handle *handle, uint64_t seq)
{
    const struct read_link *at = handle->reads ? handle->reads[seq % READ_BUCKETS] : nullptr;
    while (at && (at->seq != seq || at->item->settled))
        at = at->next;
    return at ? at->item->read_id : Py_None;
}

int retry_duplicate_check(const struct handle *handle, uint64_t seq, bool delayed, bool others_put)
{
    /* Duplicates are common, so skip the check unless this process may be processing an item that
     * has a deduplication key. That is possible only in two cases:
     * - mpqueue._core.retries is imported. Reading such an item imports that module.
     * - The environment variable MPQUEUE_EXEC_ITEMS is set, which means that the process is
     *   running the job of such an item. */
    PyObject *name = PyUnicode_FromString("mpqueue._core.retries");
    PyObject *module = name ? PyImport_GetModule(name) : nullptr;
    if (!module && !PyErr_Occurred() && getenv("MPQUEUE_EXEC_ITEMS"))
        module = PyImport_Import(name);
    Py_XDECREF(name);
    if (!module)
        return PyErr_Occurred() ? -1 : 0;
    PyObject *read_id = Py_NewRef(find_read(handle, seq));
    const char *path = mpq_path(handle->queue), *uuid = (const char *)mpq_uuid(handle->queue);
    PyObject *refused =
        PyObject_CallMethod(module, "check_duplicate", "Ny#KiO", PyUnicode_DecodeFSDefault(path),
                            uuid, (Py_ssize_t)16, (unsigned long long)seq, (int)delayed, read_id);
    const int result = !refused ? -1 : refused == Py_True ? refuse(path, others_put) : 0;
    Py_XDECREF(refused);
    Py_DECREF(read_id);
    Py_DECREF(module);
    return result;
}

int retry_headers_refuse(PyObject *queue, PyObject *body, const uint8_t *ext, size_t ext_length)
{
    /* Examine the encoded headers, because the caller may have passed any kind of mapping. A match
     * in another name or in a value is harmless, because check_put() looks up the exact name. */
    static const char name[] = "once-id";
    if (!ext || !memmem(ext, ext_length, name, sizeof name - 1))
        return 0;
    PyObject *headers = headers_decode(ext, ext_length);
    if (!headers)
        return -1;
    PyObject *result =
        function_call("mpqueue._core.retries", "check_put", "(OOO)", queue, body, headers);
    Py_DECREF(headers);
    Py_XDECREF(result);
    return result ? 0 : -1;
}
