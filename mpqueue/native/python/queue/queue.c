/* queue.c - The Queue type: opening, closing and options. Puts are in python/producer/put.c.
 *
 * I1. A Queue keeps its handle until it is deallocated, even after close(). */
#include "python/queue/queue.h"

#include "python/support/arguments.h"
#include "python/support/error.h"
#include "python/support/process.h"
#include "python/support/state.h"
#include "python/handle/handle.h"
#include "python/handle/objects.h"
#include "python/handle/waiter.h"
#include "python/producer/put.h"
#include "python/producer/put_dedup.h"
#include "python/item/refund.h"
#include "python/consumer/fast_tasks.h"
#include "python/queue/encryption_keys.h"
#include "python/queue/options.h"
#include "python/queue/stats.h"

/* ---- options --------------------------------------------------------------------------------- */

static PyObject *queue_options(PyObject *object, PyObject *Py_UNUSED(ignored))
{
    struct handle *handle = handle_of((struct queue_object *)object);
    if (!handle)
        return nullptr;
    if (handle->closing)
        return options_dict(&handle->last_options);
    struct mpq_options options;
    struct mpq_error error;
    const mpq_status status = mpq_options_get_verified(handle->queue, &options, &error);
    return status == MPQ_OK ? options_dict(&options) : error_raise(handle->state, status, &error);
}

static PyObject *queue_set_options(PyObject *object, PyObject *dict)
{
    struct queue_object *self = (struct queue_object *)object;
    struct handle *handle = handle_if_open(self);
    if (!handle)
        return nullptr;
    if (!PyDict_Check(dict))
        return PyErr_Format(PyExc_TypeError, "options must be a dict");
    struct mpq_options options;
    struct mpq_error error;
    uint32_t given = 0;
    mpq_options_default(&options);
    if (options_set(dict, &options, &given) < 0)
        return nullptr;
    struct waiter waiter;
    waiter_begin(&waiter, handle, FOREVER);
    mpq_status status = mpq_options_set(handle->queue, given, &options, &waiter.call, &error);
    status = waiter_end(&waiter, status);
    return none_or_raise(self->state, status, &error);
}

/* ---- operations ------------------------------------------------------------------------------ */

static PyObject *queue_check_files_exist(PyObject *object, PyObject *Py_UNUSED(ignored))
{
    struct queue_object *self = (struct queue_object *)object;
    struct handle *handle = handle_if_open(self);
    struct mpq_error error;
    if (!handle)
        return nullptr;
    mpq_status status = mpq_check_files_exist(handle->queue, &error);
    return none_or_raise(self->state, status, &error);
}

static PyObject *queue_check_path(PyObject *object, PyObject *Py_UNUSED(ignored))
{
    struct queue_object *self = (struct queue_object *)object;
    struct handle *handle = handle_if_open(self);
    struct mpq_error error;
    if (!handle)
        return nullptr;
    return none_or_raise(self->state, mpq_check_path(handle->queue, &error), &error);
}

static PyObject *queue_directory_fd(PyObject *object, PyObject *Py_UNUSED(ignored))
{
    struct handle *handle = handle_if_open((struct queue_object *)object);
    return handle ? PyLong_FromLong(mpq_dir_fd(handle->queue)) : nullptr;
}

static PyObject *queue_limit_retention(PyObject *object, PyObject *argument)
{
    const uint64_t wall_ns = PyLong_AsUnsignedLongLong(argument);
    struct handle *handle =
        PyErr_Occurred() ? nullptr : handle_if_open((struct queue_object *)object);
    if (!handle)
        return nullptr;
    mpq_limit_retention(handle->queue, wall_ns);
    Py_RETURN_NONE;
}

static PyObject *queue_retain_at_least(PyObject *object, PyObject *argument)
{
    const uint64_t ns = PyLong_AsUnsignedLongLong(argument);
    struct handle *handle =
        PyErr_Occurred() ? nullptr : handle_if_open((struct queue_object *)object);
    if (!handle)
        return nullptr;
    mpq_retain_at_least(handle->queue, ns);
    Py_RETURN_NONE;
}

static PyObject *flush_queue(PyObject *object, bool with_acks)
{
    struct queue_object *self = (struct queue_object *)object;
    struct handle *handle = handle_if_open(self);
    if (!handle)
        return nullptr;
    struct mpq_error error;
    struct waiter waiter;
    waiter_begin(&waiter, handle, FOREVER);
    mpq_status status = with_acks ? mpq_flush(handle->queue, &waiter.call, &error)
                                  : mpq_flush_puts(handle->queue, &waiter.call, &error);
    if (status == MPQ_OK)
        status = mpq_check_producer_path(handle->queue, &error);
    status = waiter_end(&waiter, status);
    events_report(self);
    return none_or_raise(self->state, status, &error);
}

static PyObject *queue_flush(PyObject *object, PyObject *Py_UNUSED(ignored))
{
    return flush_queue(object, true);
}

static PyObject *queue_flush_puts(PyObject *object, PyObject *Py_UNUSED(ignored))
{
    return flush_queue(object, false);
}

static PyObject *queue_set_sealed(PyObject *object, bool sealed)
{
    struct queue_object *self = (struct queue_object *)object;
    struct handle *handle = handle_if_open(self);
    if (!handle)
        return nullptr;
    struct mpq_error error;
    struct waiter waiter;
    waiter_begin(&waiter, handle, FOREVER);
    mpq_status status = mpq_seal(handle->queue, !sealed, &waiter.call, &error);
    status = waiter_end(&waiter, status);
    return none_or_raise(self->state, status, &error);
}

static PyObject *queue_seal(PyObject *object, PyObject *Py_UNUSED(ignored))
{
    return queue_set_sealed(object, true);
}

static PyObject *queue_unseal(PyObject *object, PyObject *Py_UNUSED(ignored))
{
    return queue_set_sealed(object, false);
}

static PyObject *queue_shutdown(PyObject *object, PyObject *immediate)
{
    struct queue_object *self = (struct queue_object *)object;
    bool now = false;
    struct handle *handle = handle_if_open(self);
    if (!handle || flag_parse(immediate, &now) < 0)
        return nullptr;
    struct mpq_error error;
    struct waiter waiter;
    waiter_begin(&waiter, handle, FOREVER);
    mpq_status status = mpq_shutdown(handle->queue, now, &waiter.call, &error);
    status = waiter_end(&waiter, status);
    return none_or_raise(self->state, status, &error);
}

static PyObject *queue_get_is_shutdown(PyObject *object, void *Py_UNUSED(closure))
{
    struct handle *handle = ((struct queue_object *)object)->handle;
    return PyBool_FromLong(handle && mpq_is_shut_down(handle->queue));
}

static PyObject *queue_share(PyObject *object, PyObject *source)
{
    struct queue_object *self = (struct queue_object *)object;
    if (self->handle || self->decode || !PyObject_TypeCheck(source, self->state->queue_type))
        return PyErr_Format(
            PyExc_TypeError,
            "_share() must be called on a Queue that was never opened, with an open Queue as its "
            "argument; create the new object with Queue.__new__()");
    struct queue_object *other = (struct queue_object *)source;
    self->handle = handle_if_open(other);
    if (!self->handle)
        return nullptr;
    self->handle->references++;
    self->decode = Py_XNewRef(other->decode);
    Py_RETURN_NONE;
}

static PyObject *queue_producer_blocked(PyObject *object, PyObject *Py_UNUSED(ignored))
{
    struct handle *handle = handle_if_open((struct queue_object *)object);
    return handle ? PyBool_FromLong(mpq_producer_blocked(handle->queue)) : nullptr;
}

static PyObject *queue_running_blocks(PyObject *object, PyObject *Py_UNUSED(ignored))
{
    PyObject *found = PySet_New(nullptr);
    const struct handle *handle = ((struct queue_object *)object)->handle;
    for (struct item_object *it = handle ? handle->items : nullptr; it && found; it = it->next) {
        if (it->settled || !it->started)
            continue;
        PyObject *number = PyLong_FromUnsignedLongLong(it->blocks ? it->entered.block : 0);
        if (!number || PySet_Add(found, number) < 0)
            Py_CLEAR(found);
        Py_XDECREF(number);
    }
    return found;
}

static PyObject *queue_close(PyObject *object, PyObject *Py_UNUSED(ignored))
{
    struct queue_object *self = (struct queue_object *)object;
    struct handle *handle = self->handle;
    if (!handle)
        Py_RETURN_NONE;
    events_report(self);
    /* In a forked child, the statistics that are saved below can be read only after the handle has
     * joined the queue, so join now. Skip this if a signal handler called close() during another
     * call on the handle. The interrupted call may itself be joining, and waiting for it would
     * deadlock. */
    if (!waiter_is_active(handle) && handle_join(handle) < 0)
        return nullptr;
    if (!handle->closing)
        items_refund(handle); /* This can run Python code that closes the handle. */
    if (!handle->closing) {
        if (mpq_is_joined(handle->queue))
            mpq_stats_get_bounded(handle->queue, &handle->last);
        mpq_options_get(handle->queue, &handle->last_options);
        handle->closing = true;
    }
    if (waiter_is_active(handle)) {
        handle->close_deferred_by = handle->close_in_progress ? 0 : thread_key();
        Py_RETURN_NONE;
    }
    handle->close_in_progress = true;
    /* Do not wait for the blocking calls of other threads if the interpreter is finalizing. Those
     * calls may never end: they acquire the GIL to check for signals, and Python permanently stops
     * a daemon thread that acquires the GIL during finalization. */
    const bool stranded = handle->waiters != 0 && !Py_IsInitialized();
    struct mpq_error error;
    struct waiter waiter;
    waiter_begin(&waiter, handle, FOREVER);
    mpq_status status =
        (stranded ? mpq_close_at_exit : mpq_close)(handle->queue, &waiter.call, &error);
    status = waiter_end(&waiter, status);
    handle->close_in_progress = false;
    if (status != MPQ_OK && status != MPQ_FORKED)
        return error_raise(self->state, status, &error);
    Py_RETURN_NONE;
}

static PyObject *queue_flush_at_exit(PyObject *object, PyObject *Py_UNUSED(ignored))
{
    struct queue_object *self = (struct queue_object *)object;
    if (!self->handle || self->handle->closing)
        Py_RETURN_NONE;
    struct mpq_error error;
    PyThreadState *thread = PyEval_SaveThread();
    const mpq_status status = mpq_flush_at_exit(self->handle->queue, &error);
    PyEval_RestoreThread(thread);
    return none_or_raise(self->state, status, &error);
}

static PyObject *queue_open_semaphore(PyObject *object, PyObject *args)
{
    struct queue_object *self = (struct queue_object *)object;
    struct handle *handle = handle_if_open(self);
    const char *name;
    unsigned long long device, inode;
    if (!handle || !PyArg_ParseTuple(args, "zKK:_open_semaphore", &name, &device, &inode))
        return nullptr;
    mpq_semaphore_open(handle->queue, name);
    mpq_semaphore_set_identity(handle->queue, device, inode);
    events_report(self);
    Py_RETURN_NONE;
}

static PyObject *queue_report_events(PyObject *Py_UNUSED(object), PyObject *Py_UNUSED(args))
{
    Py_RETURN_NONE;
}

/* ---- attributes ------------------------------------------------------------------------------ */

/* The getter of Queue._encode and Queue._decode. `closure` is the offset of the field in struct
 * queue_object. */
static PyObject *queue_get_hook(PyObject *object, void *closure)
{
    PyObject *hook = *(PyObject **)((char *)object + (size_t)closure);
    return Py_NewRef(hook ? hook : Py_None);
}

static int queue_set_hook(PyObject *object, PyObject *value, void *closure)
{
    PyObject **hook = (PyObject **)((char *)object + (size_t)closure), *old = *hook;
    *hook = value && value != Py_None ? Py_NewRef(value) : nullptr;
    Py_XDECREF(old);
    return 0;
}

static PyObject *queue_get_cipher(PyObject *object, void *Py_UNUSED(closure))
{
    const struct handle *handle = handle_of((struct queue_object *)object);
    return handle ? Py_NewRef(handle->cipher ? handle->cipher : Py_None) : nullptr;
}

static int queue_set_cipher(PyObject *object, PyObject *value, void *Py_UNUSED(closure))
{
    struct handle *handle = handle_of((struct queue_object *)object);
    if (!handle)
        return -1;
    if (handle->cipher)
        return FAIL(PyExc_AttributeError, "_cipher can be set only once");
    handle->cipher = value != Py_None ? Py_XNewRef(value) : nullptr;
    return 0;
}

static PyObject *queue_get_uuid(PyObject *object, void *Py_UNUSED(closure))
{
    struct handle *handle = handle_of((struct queue_object *)object);
    char text[33];
    return handle ? PyUnicode_FromString(uuid_text(mpq_uuid(handle->queue), text)) : nullptr;
}

static PyObject *queue_get_files_uuid(PyObject *object, void *Py_UNUSED(closure))
{
    struct handle *handle = handle_of((struct queue_object *)object);
    char text[33];
    return handle ? PyUnicode_FromString(uuid_text(mpq_files_uuid(handle->queue), text)) : nullptr;
}

static PyObject *queue_get_incarnation(PyObject *object, void *Py_UNUSED(closure))
{
    struct handle *handle = handle_of((struct queue_object *)object);
    return handle ? PyLong_FromUnsignedLongLong(mpq_incarnation(handle->queue)) : nullptr;
}

static PyObject *queue_get_created(PyObject *object, void *Py_UNUSED(closure))
{
    struct handle *handle = handle_of((struct queue_object *)object);
    return handle ? PyBool_FromLong(mpq_created(handle->queue)) : nullptr;
}

static PyObject *queue_get_path(PyObject *object, void *Py_UNUSED(closure))
{
    struct handle *handle = handle_of((struct queue_object *)object);
    return handle ? PyUnicode_DecodeFSDefault(mpq_path(handle->queue)) : nullptr;
}

static PyObject *queue_get_semaphore_name(PyObject *object, void *Py_UNUSED(closure))
{
    struct handle *handle = handle_of((struct queue_object *)object);
    return handle ? PyUnicode_FromString(mpq_semaphore_name(handle->queue)) : nullptr;
}

static PyObject *queue_get_closed(PyObject *object, void *Py_UNUSED(closure))
{
    struct handle *handle = ((struct queue_object *)object)->handle;
    return PyBool_FromLong(!handle || handle->closing);
}

/* ---- type ------------------------------------------------------------------------------------ */

static int queue_truth(PyObject *Py_UNUSED(object))
{
    return 1;
}

static PyObject *queue_new(PyTypeObject *type, PyObject *Py_UNUSED(args),
                           PyObject *Py_UNUSED(kwargs))
{
    struct state *state = state_of(type);
    allocfunc allocate = (allocfunc)PyType_GetSlot(type, Py_tp_alloc);
    struct queue_object *self = state ? (struct queue_object *)allocate(type, 0) : nullptr;
    if (self)
        self->state = state;
    return (PyObject *)self;
}

static int queue_init(PyObject *object, PyObject *args, PyObject *kwargs)
{
    static char *names[] = {"path", "create", "options", "allow_filesystem", nullptr};
    struct queue_object *self = (struct queue_object *)object;
    struct mpq_open_args open = {.create = true};
    PyObject *options = nullptr;
    int create = 1;
    if (!PyArg_ParseTupleAndKeywords(args, kwargs, "y|pO!z:Queue", names, &open.path, &create,
                                     &PyDict_Type, &options, &open.allow_filesystem))
        return -1;
    if (self->handle)
        return FAIL(PyExc_TypeError, "this queue is already open");
    open.create = create != 0;
    mpq_options_default(&open.options);
    if (options && options_set(options, &open.options, &open.given) < 0)
        return -1;
    struct handle *handle = PyMem_Calloc(1, sizeof *handle);
    if (!handle)
        return FAIL_NO_MEMORY();
    struct mpq_error error;
    struct waiter waiter;
    waiter_begin(&waiter, nullptr, FOREVER);
    mpq_status status = mpq_open(&open, &waiter.call, &handle->queue, &error);
    (void)waiter_end(&waiter, status); /* an interrupted open leaves nothing to clean up */
    if (status != MPQ_OK) {
        PyMem_Free(handle);
        return FAIL_STATUS(self->state, status, &error);
    }
    handle->references = 1;
    handle->state = self->state;
    self->handle = handle;
    events_report(self);
    return 0;
}

static int queue_traverse(PyObject *object, visitproc visit, void *arg)
{
    Py_VISIT(Py_TYPE(object));
    Py_VISIT(((struct queue_object *)object)->encode);
    Py_VISIT(((struct queue_object *)object)->decode);
    Py_VISIT(((struct queue_object *)object)->tasks);
    return 0;
}

static int queue_clear(PyObject *object)
{
    Py_CLEAR(((struct queue_object *)object)->encode);
    Py_CLEAR(((struct queue_object *)object)->decode);
    Py_CLEAR(((struct queue_object *)object)->tasks);
    return 0;
}

static void queue_dealloc(PyObject *object)
{
    struct queue_object *self = (struct queue_object *)object;
    PyObject_GC_UnTrack(object);
    (void)queue_clear(object);
    handle_release(self->handle);
    object_free(object);
}

static PyMethodDef queue_methods[] = {
    {"put", FAST(queue_put),
     "put($self, /, item, block=True, timeout=None, *, on_full='raise', headers=None, "
     "key=None, delay=None)\n"
     "--\n\n"
     "Append an item to the queue.\n\n"
     "On return, the item survives a crash of any process. Under the \"group\" (default) and\n"
     "\"sync\" durability policies, it is also on disk. If a signal handler raises during the\n"
     "wait for the disk, the item stays queued and the exception's `accepted` attribute is\n"
     "1.\n\n"
     "Args:\n"
     "    item: A bytes-like object, or a value for the queue's codec to encode.\n"
     "    block: Whether to wait for space if the queue is full.\n"
     "    timeout: Seconds to wait for space. None waits forever. This does not limit the\n"
     "        wait for the disk.\n"
     "    on_full: \"raise\" raises :exc:`Full`. \"drop\" discards the item and counts it in\n"
     "        `items_dropped`, and waits for space first only if `timeout` is given.\n"
     "    headers: A mapping of str to str that is stored with the item and can be read\n"
     "        without the codec. Headers, key and delay share a limit of 61,440 bytes.\n"
     "        The mapping takes 4 bytes, and each header takes 4 bytes plus the UTF-8 length\n"
     "        of its name and value.\n"
     "    key: A deduplication key of 1 to 1,024 bytes, as bytes or str. It requires the\n"
     "        `key_window` option. If the key is among the last `key_window` keys, the item\n"
     "        is not added again.\n"
     "    delay: Seconds before the item can be delivered, from 0 to 1e9.\n\n"
     "Returns:\n"
     "    The item's sequence number, or None if it was dropped. For a duplicate, the\n"
     "    sequence number of the original is returned, after any wait for the disk that the\n"
     "    durability policy requires for the original.\n\n"
     "Raises:\n"
     "    Full: No space became available in time.\n"
     "    TooLarge: The item exceeds `max_item` or `max_bytes`.\n"
     "    Sealed: The queue is sealed or this handle is shut down.\n"
     "    Closed: This handle is closed.\n"
     "    NoSpace: The disk is full. The queue is unchanged.\n"
     "    LockTimeout: The timeout expired while another process held the header lock, or\n"
     "        while another put with the same key was unfinished.\n"
     "    ValueError: An argument is invalid, or the put retries the item being processed and\n"
     "        would be discarded as its duplicate.\n"
     "    FlushFailed: The item was added, but it may not be on disk.\n"
     "    Poisoned: An earlier flush failed, so the queue rejects puts.\n\n"
     "Example::\n\n"
     "    queue.put(b\"resize photo.jpg\")\n"
     "    queue.put(b\"send reminder\", delay=3600, headers={\"user\": \"42\"})"},
    {"put_nowait", FAST(queue_put_nowait),
     "put_nowait($self, /, item, *, on_full='raise', headers=None, key=None, delay=None)\n"
     "--\n\n"
     "Append an item without waiting for space.\n\n"
     "This is :meth:`put` with `block=False`. It still waits for the disk if the durability\n"
     "policy requires it.\n\n"
     "Args:\n"
     "    item: A bytes-like object, or a value for the queue's codec to encode.\n"
     "    on_full: \"raise\" raises :exc:`Full`, and \"drop\" discards the item.\n"
     "    headers: A mapping of str to str that is stored with the item.\n"
     "    key: A deduplication key. It requires the `key_window` option.\n"
     "    delay: Seconds before the item can be delivered.\n\n"
     "Returns:\n"
     "    The item's sequence number, or None if it was dropped.\n\n"
     "Raises:\n"
     "    Full: The queue is full. :meth:`put` lists the other errors."},
    {"put_many", FAST(queue_put_many),
     "put_many($self, /, items, *, atomic=True, block=True, timeout=None, keys=None, "
     "delay=None)\n"
     "--\n\n"
     "Append several items, with at most one wait for the disk per atomic batch.\n\n"
     "The whole iterable is read before any item is added. Durability and errors are the\n"
     "same as for :meth:`put`. An exception's `accepted` attribute is the number of items\n"
     "that were added despite the error, or recognized as duplicates.\n\n"
     "Args:\n"
     "    items: An iterable of items. A generator may reuse one mutable object.\n"
     "    atomic: If true, add all items with consecutive sequence numbers, or none. If\n"
     "        false, split them into as many atomic batches as needed.\n"
     "    block: Whether to wait for space if the queue is full.\n"
     "    timeout: Seconds to wait for space in total. None waits forever.\n"
     "    keys: An iterable with a deduplication key, or None, for each item.\n"
     "    delay: Seconds before the items can be delivered.\n\n"
     "Returns:\n"
     "    A range of sequence numbers, or a list of ranges if `atomic` is false. If `keys`\n"
     "    is given, a list with the sequence number of each item.\n\n"
     "Raises:\n"
     "    TooLarge: An atomic batch exceeds 4,096 items, half a segment, `capacity` or\n"
     "        `max_bytes`. Nothing is added.\n"
     "    TypeError: `items` is a mapping, data frame, pydantic model, str, bytes or bytearray.\n"
     "    Full: No space became available in time.\n\n"
     "Example::\n\n"
     "    seqs = queue.put_many([b\"first\", b\"second\"])"},
    {"_claim", queue_claim, METH_VARARGS,
     "Publish an encoded body without waiting for its flush.\n\n"
     "The arguments are body, headers, timeout, and optionally key, delay, metadata and\n"
     "import_key. Returns (seq, ticket). Pass the ticket to _await_flush() unless it is None.\n\n"
     "A timeout of None means that the call must not block. Such a call puts nothing and returns\n"
     "None if it would have to wait, the queue is full, or the body exceeds 64 KiB.\n\n"
     "For an import, pass the item's metadata instead of a delay. If an imported item is a\n"
     "duplicate, the seq is 0."},
    {"_check_key", queue_check_key, METH_O, "Validate a deduplication key as put() would."},
    {"_count_dropped", queue_count_dropped, METH_NOARGS, "Increment `items_dropped`."},
    {"_count_full", queue_count_full, METH_NOARGS, "Increment the `full` statistic."},
    {"_await_flush", queue_await_flush, METH_O,
     "Wait for the flush identified by a ticket from _claim()."},
    {"_put_encoded", FAST(queue_put_encoded),
     "Like put_many(), for bodies that are already encoded."},
    {"_put_rows", queue_put_rows, METH_VARARGS,
     "_put_rows($self, data, size, atomic, timeout, delay, /)\n"
     "--\n\n"
     "Like put_many(), with every `size` bytes of data as one item."},
    {"_flush_puts", queue_flush_puts, METH_NOARGS,
     "_flush_puts($self, /)\n--\n\n"
     "Like flush(), but do not save the acks of this handle's consumer."},
    {"flush", queue_flush, METH_NOARGS,
     "flush($self, /)\n"
     "--\n\n"
     "Wait until all items put before this call are on disk.\n\n"
     "This works under every durability policy. It covers the items of all processes and the\n"
     "acks of this handle's consumer.\n\n"
     "Raises:\n"
     "    FlushFailed: Writing to disk failed, so it is unknown which items are durable.\n"
     "    Poisoned: An earlier flush failed.\n"
     "    Closed: This handle is closed."},
    {"seal", queue_seal, METH_NOARGS,
     "seal($self, /)\n--\n\n"
     "Stop accepting items from all processes.\n\n"
     "Puts raise :exc:`Sealed` until :meth:`unseal` is called. The consumer receives the\n"
     "remaining items and then gets :exc:`Sealed` too. The change is durable on return.\n\n"
     "Raises:\n"
     "    Closed: This handle is closed."},
    {"unseal", queue_unseal, METH_NOARGS,
     "unseal($self, /)\n--\n\n"
     "Accept items again after :meth:`seal`. The change is durable on return.\n\n"
     "Raises:\n"
     "    Closed: This handle is closed."},
    {"_set_tasks", queue_set_tasks, METH_O, "Set the FastTasks object behind get(), or None."},
    {"_running_blocks", queue_running_blocks, METH_NOARGS,
     "Return the serial numbers of the `with item:` blocks that are running in event loops.\n"
     "The set also contains 0 if an Item is being processed outside such a block."},
    {"_share", queue_share, METH_O,
     "_share($self, other, /)\n--\n\nInitialize this object with the handle and decoder of other."},
    {"_producer_blocked", queue_producer_blocked, METH_NOARGS,
     "_producer_blocked($self, /)\n--\n\n"
     "Return whether a producer has waited for space since space was last freed."},
    {"_shutdown", queue_shutdown, METH_O,
     "_shutdown($self, immediate, /)\n"
     "--\n\n"
     "Reject further puts on this handle. If immediate is true, reject reserves too."},
    {"close", queue_close, METH_NOARGS,
     "close($self, /)\n"
     "--\n\n"
     "Flush the items put through this handle, then close the handle and its consumer.\n\n"
     "Calls on this handle that are blocked in other threads raise :exc:`Closed`. Other\n"
     "handles are not affected. The handle is closed even if this method raises, and closing\n"
     "twice has no effect.\n\n"
     "Raises:\n"
     "    FlushFailed: Writing to disk failed, so it is unknown which items are durable.\n"
     "    Poisoned: An earlier flush failed."},
    {"_members", queue_members, METH_NOARGS, "Return a list with one tuple per member."},
    {"_options", queue_options, METH_NOARGS, "Return the stored options as a dict."},
    {"_set_options", queue_set_options, METH_O, "Change stored options."},
    {"_limit_retention", queue_limit_retention, METH_O,
     "Keep the acked items whose `retain` period ends after this time_ns(). 0 removes the limit."},
    {"_retain_at_least", queue_retain_at_least, METH_O,
     "Make this handle's consumer treat `retain` as at least this many nanoseconds."},
    {"_keys", queue_encryption_keys, METH_NOARGS,
     "Return (uuid, codec, encryption key records, deduplication mask) from the meta file."},
    {"_add_key", queue_add_encryption_key, METH_VARARGS,
     "Durably add an encryption key record. Returns False if another handle added one first."},
    {"_abandoned_items", queue_abandoned_items, METH_O,
     "Count the unread items below the given seq whose put failed. The result can be too low."},
    {"_stats", queue_stats, METH_NOARGS, "Return the raw counters and gauges as a dict."},
    {"_bounded_stats", queue_bounded_stats, METH_NOARGS,
     "Like _stats(), but set delays_unknown instead of reading a long backlog."},
    {"_check_path", queue_check_path, METH_NOARGS,
     "_check_path($self, /)\n--\n\n"
     "Raise QueueRemoved if the handle's path leads to another queue."},
    {"_directory_fd", queue_directory_fd, METH_NOARGS,
     "_directory_fd($self, /)\n--\n\n"
     "Return the handle's descriptor of the queue directory, or a negative value."},
    {"_check_exists", queue_check_files_exist, METH_NOARGS,
     "Raise QueueRemoved if the queue's files were deleted or replaced."},
    {"_flush_at_exit", queue_flush_at_exit, METH_NOARGS,
     "_flush_at_exit($self, /)\n--\n\n"
     "Flush the items that the \"interval\" durability policy has not written to disk yet,\n"
     "and make later puts under that policy wait for a flush."},
    {"_open_semaphore", queue_open_semaphore, METH_VARARGS,
     "Open the semaphore with the given name, st_dev and st_ino (0 if unknown).\n\n"
     "The handle waits on a futex instead if the name is None, the semaphore is missing, or\n"
     "the other members use a different semaphore."},
    {"_report_events", queue_report_events, METH_VARARGS,
     "Do nothing. Subclasses override this to log events."},
    {"__class_getitem__", Py_GenericAlias, METH_O | METH_CLASS, "Queue[T], for type checkers."},
    {},
};

static PyGetSetDef queue_attributes[] = {
    {"uuid", queue_get_uuid, nullptr,
     "The queue's unique identifier as 32 hex digits. The ids of new items start with it.",
     nullptr},
    {"_files_uuid", queue_get_files_uuid, nullptr,
     "The UUID that a queue shares with all its backups.", nullptr},
    {"path", queue_get_path, nullptr, "Absolute path of the queue's directory.", nullptr},
    {"_incarnation", queue_get_incarnation, nullptr,
     "The number assigned to this handle when it joined the queue. It is never reused.", nullptr},
    {"_created", queue_get_created, nullptr, "Whether this handle created the queue.", nullptr},
    {"_semaphore_name", queue_get_semaphore_name, nullptr, "Name of the queue's semaphore.",
     nullptr},
    {"_is_shutdown", queue_get_is_shutdown, nullptr, "Whether _shutdown() was called.", nullptr},
    {"closed", queue_get_closed, nullptr, "Whether this handle has been closed.", nullptr},
    {"_cipher", queue_get_cipher, queue_set_cipher,
     "None, or the FieldCipher that encrypts deduplication keys and failure reasons.", nullptr},
    {"_encode", queue_get_hook, queue_set_hook,
     "None, or a callable that converts a value to a body.",
     (void *)offsetof(struct queue_object, encode)},
    {"_decode", queue_get_hook, queue_set_hook,
     "None, or the mpqueue.codecs.registry.Decoder that converts a body to a value.",
     (void *)offsetof(struct queue_object, decode)},
    {},
};

static PyType_Slot queue_slots[] = {
    {Py_tp_doc, "Native base of mpqueue.Queue."},
    {Py_tp_new, queue_new},
    {Py_tp_init, queue_init},
    {Py_tp_dealloc, queue_dealloc},
    {Py_tp_traverse, queue_traverse},
    {Py_tp_clear, queue_clear},
    {Py_tp_methods, queue_methods},
    {Py_tp_getset, queue_attributes},
    {Py_mp_length, queue_length},
    {Py_nb_bool, queue_truth},
    {},
};

PyType_Spec queue_spec = {
    .name = "mpqueue._native.Queue",
    .basicsize = sizeof(struct queue_object),
    .flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_BASETYPE | Py_TPFLAGS_HAVE_GC,
    .slots = queue_slots,
};
