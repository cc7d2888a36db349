/* queue.c - the Queue type: opening, closing, options, numbers. Putting is put.c. */
#include "python/module.h"

/* ---- handles -------------------------------------------------------------------------------- */

void handle_release(struct handle *handle)
{
    if (!handle || --handle->references)
        return;
    /* Nobody can be told of a failed flush here; the core has latched it for everyone. */
    struct mpq_call call = {.deadline_ns = FOREVER};
    PyThreadState *thread = PyEval_SaveThread();
    (void)mpq_close(handle->queue, &call, NULL);
    mpq_free(handle->queue);
    PyEval_RestoreThread(thread);
    Py_XDECREF(handle->cipher);
    PyMem_Free(handle);
}

/* For what can be answered after close too. */
static struct handle *handle_of(struct queue_object *queue)
{
    if (LIKELY(queue->handle != NULL))
        return queue->handle;
    struct mpq_error error = {.message = "this queue was never opened", .pid = -1};
    error_raise(queue->state, MPQ_CLOSED, &error);
    return NULL;
}

struct handle *handle_if_open(struct queue_object *queue)
{
    struct handle *handle = handle_of(queue);
    if (LIKELY(handle && !handle->closing))
        return handle;
    if (handle) {
        struct mpq_error error = {.pid = -1};
        (void)snprintf(error.message, sizeof error.message,
                       "%s: this handle was closed; open the queue again", mpq_path(handle->queue));
        error_raise(queue->state, MPQ_CLOSED, &error);
    }
    return NULL;
}

void events_report(struct queue_object *queue)
{
    struct mpq_event_info info;
    if (queue->handle->closing || PyErr_Occurred())
        return;
    uint32_t events = mpq_events_take(queue->handle->queue, &info);
    if (LIKELY(!events))
        return;
    PyObject *done = PyObject_CallMethod((PyObject *)queue, "_report_events", "IKKKKKs",
                                         (unsigned)events, (unsigned long long)info.lost_items,
                                         (unsigned long long)info.lost_bytes,
                                         (unsigned long long)info.lock_holder_pid,
                                         (unsigned long long)info.torn_items,
                                         (unsigned long long)info.recovered_at_most,
                                         mpq_status_name(info.dead_status));
    if (!done)
        PyErr_WriteUnraisable((PyObject *)queue);
    Py_XDECREF(done);
}

/* ---- options and numbers --------------------------------------------------------------------- */

/* What was read out of a control that was taken away or overwritten is not shown. */
static bool usable(struct state *state, struct handle *handle)
{
    struct mpq_error error;
    if (handle->closing)
        return true;
    mpq_status status = mpq_check_control(handle->queue, &error);
    if (status != MPQ_OK)
        (void)error_raise(state, status, &error);
    return status == MPQ_OK;
}

static PyObject *queue_options(PyObject *object, PyObject *ignored)
{
    (void)ignored;
    struct handle *handle = handle_of((struct queue_object *)object);
    if (!handle)
        return NULL;
    struct mpq_options options = handle->last_options;
    if (!handle->closing)
        mpq_options_get(handle->queue, &options);
    if (!usable(((struct queue_object *)object)->state, handle))
        return NULL;
    return options_dict(&options);
}

static PyObject *queue_set_options(PyObject *object, PyObject *dict)
{
    struct queue_object *self = (struct queue_object *)object;
    struct handle *handle = handle_if_open(self);
    if (!handle)
        return NULL;
    if (!PyDict_Check(dict)) {
        PyErr_SetString(PyExc_TypeError, "options are a dict");
        return NULL;
    }
    struct mpq_options options;
    struct mpq_error error;
    uint32_t given = 0;
    mpq_options_default(&options);
    if (options_set(dict, &options, &given) < 0)
        return NULL;
    struct waiter waiter;
    waiter_begin(&waiter, handle, NULL, FOREVER);
    mpq_status status = mpq_options_set(handle->queue, given, &options, &waiter.call, &error);
    status = waiter_end(&waiter, status);
    if (status != MPQ_OK)
        return error_raise(self->state, status, &error);
    Py_RETURN_NONE;
}

#define STAT(name)                                                                                 \
    {#name, offsetof(struct mpq_stats, name), sizeof(((struct mpq_stats *)0)->name), 0}

static const struct field stats_fields[] = {
    STAT(enqueued_items),
    STAT(enqueued_bytes),
    STAT(delivered_items),
    STAT(redelivered_items),
    STAT(acked_items),
    STAT(nacked_items),
    STAT(expired_leases),
    STAT(dead_items),
    STAT(moved_items),
    STAT(gap_items),
    STAT(skipped_items),
    STAT(lost_items),
    STAT(lost_bytes),
    STAT(lost_segments),
    STAT(torn_items),
    STAT(dropped_items),
    STAT(duplicate_items),
    STAT(keys_remembered),
    STAT(keys_damaged),
    STAT(settled_items),
    STAT(settled_bytes),
    STAT(depth),
    STAT(backlog_bytes),
    STAT(ready_items),
    STAT(reserved_items),
    STAT(reserved_bytes),
    STAT(scheduled_items),
    STAT(unsynced_items),
    STAT(unsynced_bytes),
    STAT(floor),
    STAT(next_seq),
    STAT(read_seq),
    STAT(epoch),
    STAT(floor_lag_items),
    STAT(oldest_age_ns),
    STAT(segments),
    STAT(kept_segments),
    STAT(disk_bytes),
    STAT(capacity_bytes),
    STAT(oldest_generation),
    STAT(tail_generation),
    STAT(segments_made),
    STAT(segments_reused),
    STAT(segments_removed),
    STAT(unreclaimed),
    STAT(flushes),
    STAT(flush_ns),
    STAT(full),
    STAT(waits),
    STAT(lock_waits),
    STAT(lock_wait_max_ns),
    STAT(takeovers),
    STAT(cursor_writes),
    STAT(loss_events),
    STAT(corrupt_saved),
    STAT(corrupt_skipped),
    STAT(members),
    STAT(members_alive),
    STAT(consumer_attached),
    STAT(consumer_pid),
    STAT(blocked_on_claim_pid),
    STAT(blocked_on_window),
    STAT(recoveries),
    STAT(recovered_at_most),
    STAT(sealed),
    STAT(poison_errno),
    STAT(poison_stage),
    STAT(weak),
    STAT(fault),
    STAT(durability),
};

/* A closed handle keeps the snapshot that was taken when close began. */
static void stats_take(struct handle *handle, struct mpq_stats *stats)
{
    if (handle->closing)
        *stats = handle->last;
    else
        mpq_stats_get(handle->queue, stats);
}

static PyObject *queue_stats(PyObject *object, PyObject *ignored)
{
    (void)ignored;
    struct handle *handle = handle_of((struct queue_object *)object);
    if (!handle || handle_join(handle) < 0)
        return NULL;
    struct mpq_stats stats;
    stats_take(handle, &stats);
    if (!usable(((struct queue_object *)object)->state, handle))
        return NULL;
    PyObject *dict =
        fields_dict(stats_fields, sizeof stats_fields / sizeof stats_fields[0], &stats);
    if (dict &&
        dict_add(dict, "flush_histogram", numbers_tuple(stats.flush_histogram, MPQ_HISTOGRAM)) < 0)
        Py_CLEAR(dict);
    return dict;
}

static Py_ssize_t queue_length(PyObject *object)
{
    struct handle *handle = handle_of((struct queue_object *)object);
    if (!handle || handle_join(handle) < 0)
        return -1;
    const uint64_t depth = handle->closing ? handle->last.depth : mpq_depth(handle->queue);
    return usable(((struct queue_object *)object)->state, handle) ? (Py_ssize_t)depth : -1;
}

static int queue_truth(PyObject *object)
{
    (void)object;
    return 1;
}

static PyObject *queue_members(PyObject *object, PyObject *ignored)
{
    (void)ignored;
    struct handle *handle = handle_if_open((struct queue_object *)object);
    if (!handle || handle_join(handle) < 0 || !handle_if_open((struct queue_object *)object))
        return NULL;
    uint32_t room = 64, count;
    struct mpq_member_info *infos = NULL;
    for (;;) { /* members may join between the calls */
        struct mpq_member_info *larger = PyMem_Realloc(infos, room * sizeof *infos);
        if (!larger) {
            PyMem_Free(infos);
            return PyErr_NoMemory();
        }
        infos = larger;
        count = mpq_members(handle->queue, infos, room);
        if (count <= room)
            break;
        room = count + 16;
    }
    PyObject *members =
        usable(((struct queue_object *)object)->state, handle) ? PyList_New(0) : NULL;
    for (uint32_t i = 0; members && i < count; i++) {
        const struct mpq_member_info *info = &infos[i];
        PyObject *command =
            PyUnicode_DecodeLocaleAndSize(info->command,
                                          (Py_ssize_t)strnlen(info->command, sizeof info->command),
                                          "surrogateescape");
        PyObject *member =
            command ? Py_BuildValue("(KKKNINNKKKKKKKKKKKK)", (unsigned long long)info->incarnation,
                                    (unsigned long long)info->pid,
                                    (unsigned long long)info->pid_namespace, command,
                                    (unsigned)info->role, PyBool_FromLong((long)info->alive),
                                    PyBool_FromLong((long)info->weak),
                                    (unsigned long long)info->start_time,
                                    (unsigned long long)info->joined_at,
                                    (unsigned long long)info->enqueued_items,
                                    (unsigned long long)info->enqueued_bytes,
                                    (unsigned long long)info->unsynced_bytes,
                                    (unsigned long long)info->full,
                                    (unsigned long long)info->dropped_items,
                                    (unsigned long long)info->waits,
                                    (unsigned long long)info->lock_waits,
                                    (unsigned long long)info->lock_wait_max_ns,
                                    (unsigned long long)info->flushes,
                                    (unsigned long long)info->flush_ns)
                    : NULL;
        if (!member || PyList_Append(members, member) < 0)
            Py_CLEAR(members);
        Py_XDECREF(member);
    }
    PyMem_Free(infos);
    return members;
}

/* ---- acts ----------------------------------------------------------------------------------- */

static PyObject *queue_still_there(PyObject *object, PyObject *ignored)
{
    (void)ignored;
    struct queue_object *self = (struct queue_object *)object;
    struct handle *handle = handle_if_open(self);
    struct mpq_error error;
    if (!handle)
        return NULL;
    mpq_status status = mpq_check_files_exist(handle->queue, &error);
    if (status != MPQ_OK)
        return error_raise(self->state, status, &error);
    Py_RETURN_NONE;
}

static PyObject *queue_flush(PyObject *object, PyObject *ignored)
{
    (void)ignored;
    struct queue_object *self = (struct queue_object *)object;
    struct handle *handle = handle_if_open(self);
    if (!handle)
        return NULL;
    struct mpq_error error;
    struct waiter waiter;
    waiter_begin(&waiter, handle, NULL, FOREVER);
    mpq_status status = mpq_flush(handle->queue, &waiter.call, &error);
    status = waiter_end(&waiter, status);
    events_report(self);
    if (status != MPQ_OK)
        return error_raise(self->state, status, &error);
    Py_RETURN_NONE;
}

static PyObject *queue_set_sealed(PyObject *object, bool sealed)
{
    struct queue_object *self = (struct queue_object *)object;
    struct handle *handle = handle_if_open(self);
    if (!handle)
        return NULL;
    struct mpq_error error;
    struct waiter waiter;
    waiter_begin(&waiter, handle, NULL, FOREVER);
    mpq_status status = mpq_seal(handle->queue, !sealed, &waiter.call, &error);
    status = waiter_end(&waiter, status);
    if (status != MPQ_OK)
        return error_raise(self->state, status, &error);
    Py_RETURN_NONE;
}

static PyObject *queue_seal(PyObject *object, PyObject *ignored)
{
    (void)ignored;
    return queue_set_sealed(object, true);
}

static PyObject *queue_unseal(PyObject *object, PyObject *ignored)
{
    (void)ignored;
    return queue_set_sealed(object, false);
}

static PyObject *queue_shut(PyObject *object, PyObject *at_once)
{
    struct queue_object *self = (struct queue_object *)object;
    bool now = false;
    struct handle *handle = handle_if_open(self);
    if (!handle || flag_parse(at_once, &now) < 0)
        return NULL;
    struct mpq_error error;
    struct waiter waiter;
    waiter_begin(&waiter, handle, NULL, FOREVER);
    mpq_status status = mpq_shutdown(handle->queue, now, &waiter.call, &error);
    status = waiter_end(&waiter, status);
    if (status != MPQ_OK)
        return error_raise(self->state, status, &error);
    Py_RETURN_NONE;
}

static PyObject *queue_get_is_shutdown(PyObject *object, void *closure)
{
    (void)closure;
    struct handle *handle = ((struct queue_object *)object)->handle;
    return PyBool_FromLong(handle && mpq_is_shut_down(handle->queue));
}

static PyObject *queue_share(PyObject *object, PyObject *source)
{
    struct queue_object *self = (struct queue_object *)object;
    if (self->handle || self->decode || !PyObject_TypeCheck(source, self->state->queue_type)) {
        PyErr_SetString(PyExc_TypeError, "only a new Queue can share the handle of another Queue");
        return NULL;
    }
    struct queue_object *other = (struct queue_object *)source;
    self->handle = handle_if_open(other);
    if (!self->handle)
        return NULL;
    self->handle->references++;
    self->decode = Py_XNewRef(other->decode);
    Py_RETURN_NONE;
}

static PyObject *queue_producer_blocked(PyObject *object, PyObject *ignored)
{
    (void)ignored;
    struct handle *handle = handle_if_open((struct queue_object *)object);
    return handle ? PyBool_FromLong(mpq_producer_blocked(handle->queue)) : NULL;
}

static PyObject *queue_close(PyObject *object, PyObject *ignored)
{
    (void)ignored;
    struct queue_object *self = (struct queue_object *)object;
    struct handle *handle = self->handle;
    if (!handle)
        Py_RETURN_NONE;
    events_report(self);
    if (!handle->closing) {
        mpq_stats_get(handle->queue, &handle->last);
        mpq_options_get(handle->queue, &handle->last_options);
        handle->closing = true;
    }
    if (waiter_is_active(handle, NULL)) {
        handle->close_deferred = !handle->close_in_progress;
        Py_RETURN_NONE;
    }
    handle->close_in_progress = true;
    struct mpq_error error;
    struct waiter waiter;
    waiter_begin(&waiter, handle, NULL, FOREVER);
    mpq_status status = mpq_close(handle->queue, &waiter.call, &error);
    status = waiter_end(&waiter, status);
    handle->close_in_progress = false;
    if (status != MPQ_OK && status != MPQ_FORKED)
        return error_raise(self->state, status, &error);
    Py_RETURN_NONE;
}

static PyObject *queue_flush_at_exit(PyObject *object, PyObject *ignored)
{
    (void)ignored;
    struct queue_object *self = (struct queue_object *)object;
    if (!self->handle || self->handle->closing)
        Py_RETURN_NONE;
    struct mpq_error error;
    PyThreadState *thread = PyEval_SaveThread();
    const mpq_status status = mpq_flush_at_exit(self->handle->queue, &error);
    PyEval_RestoreThread(thread);
    if (status != MPQ_OK)
        return error_raise(self->state, status, &error);
    Py_RETURN_NONE;
}

static PyObject *queue_open_gate(PyObject *object, PyObject *args)
{
    struct queue_object *self = (struct queue_object *)object;
    struct handle *handle = handle_if_open(self);
    const char *name;
    unsigned long long device, inode;
    if (!handle || !PyArg_ParseTuple(args, "zKK:_open_gate", &name, &device, &inode))
        return NULL;
    mpq_semaphore_open(handle->queue, name);
    mpq_semaphore_set_identity(handle->queue, device, inode);
    events_report(self);
    Py_RETURN_NONE;
}

static PyObject *queue_report_events(PyObject *object, PyObject *args)
{
    (void)object;
    (void)args;
    Py_RETURN_NONE;
}

/* ---- attributes ----------------------------------------------------------------------------- */

/* closure: the offset of the hook */
static PyObject *queue_get_hook(PyObject *object, void *closure)
{
    PyObject *hook = *(PyObject **)((char *)object + (size_t)closure);
    return Py_NewRef(hook ? hook : Py_None);
}

static int queue_set_hook(PyObject *object, PyObject *value, void *closure)
{
    PyObject **hook = (PyObject **)((char *)object + (size_t)closure), *old = *hook;
    *hook = value && value != Py_None ? Py_NewRef(value) : NULL;
    Py_XDECREF(old);
    return 0;
}

static PyObject *queue_get_cipher(PyObject *object, void *closure)
{
    (void)closure;
    const struct handle *handle = handle_of((struct queue_object *)object);
    return handle ? Py_NewRef(handle->cipher ? handle->cipher : Py_None) : NULL;
}

static int queue_set_cipher(PyObject *object, PyObject *value, void *closure)
{
    (void)closure;
    struct handle *handle = handle_of((struct queue_object *)object);
    if (!handle)
        return -1;
    if (handle->cipher) {
        PyErr_SetString(PyExc_AttributeError, "_cipher can be set only once");
        return -1;
    }
    handle->cipher = value != Py_None ? Py_XNewRef(value) : NULL;
    return 0;
}

static PyObject *queue_get_uuid(PyObject *object, void *closure)
{
    (void)closure;
    struct handle *handle = handle_of((struct queue_object *)object);
    if (!handle)
        return NULL;
    char text[33];
    uuid_text(mpq_uuid(handle->queue), text);
    return PyUnicode_FromString(text);
}

static PyObject *queue_get_files_uuid(PyObject *object, void *closure)
{
    (void)closure;
    struct handle *handle = handle_of((struct queue_object *)object);
    if (!handle)
        return NULL;
    char text[33];
    uuid_text(mpq_files_uuid(handle->queue), text);
    return PyUnicode_FromString(text);
}

static PyObject *queue_get_incarnation(PyObject *object, void *closure)
{
    (void)closure;
    struct handle *handle = handle_of((struct queue_object *)object);
    return handle ? PyLong_FromUnsignedLongLong(mpq_incarnation(handle->queue)) : NULL;
}

static PyObject *queue_get_path(PyObject *object, void *closure)
{
    (void)closure;
    struct handle *handle = handle_of((struct queue_object *)object);
    return handle ? PyUnicode_DecodeFSDefault(mpq_path(handle->queue)) : NULL;
}

static PyObject *queue_get_gate_name(PyObject *object, void *closure)
{
    (void)closure;
    struct handle *handle = handle_of((struct queue_object *)object);
    return handle ? PyUnicode_FromString(mpq_semaphore_name(handle->queue)) : NULL;
}

static PyObject *queue_get_closed(PyObject *object, void *closure)
{
    (void)closure;
    struct handle *handle = ((struct queue_object *)object)->handle;
    return PyBool_FromLong(!handle || handle->closing);
}

/* ---- type ----------------------------------------------------------------------------------- */

static PyObject *queue_new(PyTypeObject *type, PyObject *args, PyObject *kwargs)
{
    (void)args;
    (void)kwargs;
    struct state *state = state_of(type);
    allocfunc allocate = (allocfunc)PyType_GetSlot(type, Py_tp_alloc);
    struct queue_object *self = state ? (struct queue_object *)allocate(type, 0) : NULL;
    if (self)
        self->state = state;
    return (PyObject *)self;
}

static int queue_init(PyObject *object, PyObject *args, PyObject *kwargs)
{
    static char *names[] = {"path", "create", "options", "allow_filesystem", NULL};
    struct queue_object *self = (struct queue_object *)object;
    struct mpq_open_args open = {.create = true};
    PyObject *options = NULL;
    int create = 1;
    if (!PyArg_ParseTupleAndKeywords(args, kwargs, "y|pO!z:Queue", names, &open.path, &create,
                                     &PyDict_Type, &options, &open.allow_filesystem))
        return -1;
    if (self->handle) {
        PyErr_SetString(PyExc_TypeError, "this queue is already open");
        return -1;
    }
    open.create = create != 0;
    mpq_options_default(&open.options);
    if (options && options_set(options, &open.options, &open.given) < 0)
        return -1;
    struct handle *handle = PyMem_Calloc(1, sizeof *handle);
    if (!handle) {
        PyErr_NoMemory();
        return -1;
    }
    struct mpq_error error;
    struct waiter waiter;
    waiter_begin(&waiter, NULL, NULL, FOREVER);
    mpq_status status = mpq_open(&open, &waiter.call, &handle->queue, &error);
    (void)waiter_end(&waiter, status); /* it waits before it opens anything, only */
    if (status != MPQ_OK) {
        PyMem_Free(handle);
        error_raise(self->state, status, &error);
        return -1;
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
    return 0;
}

static int queue_clear(PyObject *object)
{
    Py_CLEAR(((struct queue_object *)object)->encode);
    Py_CLEAR(((struct queue_object *)object)->decode);
    return 0;
}

static void queue_dealloc(PyObject *object)
{
    PyTypeObject *type = Py_TYPE(object);
    struct queue_object *self = (struct queue_object *)object;
    PyObject_GC_UnTrack(object);
    (void)queue_clear(object);
    handle_release(self->handle);
    freefunc release = (freefunc)PyType_GetSlot(type, Py_tp_free);
    release(object);
    Py_DECREF(type);
}

#define FAST(function) (PyCFunction)(void (*)(void))(function), METH_FASTCALL | METH_KEYWORDS

#define PUT_DOC                                                                                    \
    "($self, /, item, block=True, timeout=None, *, on_full='raise', headers=None, "                \
    "key=None, delay=None)\n--\n\n"                                                                \
    "Append one bytes-like item and return its seq. When it returns, the item is as durable as\n"  \
    "the queue's policy says. Blocks while the queue is full, for at most `timeout` seconds;\n"    \
    "then raises Full. on_full='drop' counts the item as dropped instead and returns None, and\n"  \
    "waits only where a `timeout` is given.\n"                                                     \
    "headers: a mapping of str to str that travels with the item.\n"                               \
    "delay: seconds, 0 to 1e9, before which nobody gets it; Full when too many wait for theirs.\n" \
    "key: bytes or str of 1 to 1,024 bytes, where there is a key_window: an item whose key was\n"  \
    "accepted before is not put again; the seq of the first is returned once it is durable.\n"     \
    "A signal handler that raises while this waits for durability leaves the item in the queue.\n" \
    "Raises Full, Sealed, Closed, TooLarge, NoSpace, Poisoned, FlushFailed (outcome unknown)."
#define PUT_NOWAIT_DOC                                                                             \
    "($self, /, item, *, on_full='raise', headers=None, key=None, delay=None)\n--\n\n"             \
    "put() that never waits for room; it still waits for durability where the policy asks for it."
#define PUT_MANY_DOC                                                                               \
    "($self, /, items, *, atomic=True, block=True, timeout=None, keys=None, delay=None)\n--\n\n"   \
    "Append all items with consecutive seqs, all or nothing, with one flush; returns a range.\n"   \
    "A batch holds at most 4,096 items and half a segment, else TooLarge and nothing is put.\n"    \
    "atomic=False splits into as many batches as needed and returns a list of ranges; its\n"       \
    "exceptions carry `accepted`, the number of items that went in.\n"                             \
    "keys: one for each item, or None for one without, as in put(); returns a list of seqs.\n"     \
    "delay: of all of them, as in put()."

static PyMethodDef queue_methods[] = {
    {"put", FAST(queue_put), "put" PUT_DOC},
    {"put_nowait", FAST(queue_put_nowait), "put_nowait" PUT_NOWAIT_DOC},
    {"put_many", FAST(queue_put_many), "put_many" PUT_MANY_DOC},
    {"_claim", queue_claim, METH_VARARGS,
     "_claim(body, headers, timeout, key=None, delay=None, past=None, /) -> (seq, ticket) | None"
     "\n\nThe first part of a put, of what is encoded already. A ticket that is not None is for\n"
     "_await_flush(). None: it would have to wait, and timeout was None. past: in place of delay,\n"
     "what is known of an item that was put before (put_imported.c)."},
    {"_check_key", queue_check_key, METH_O, "_check_key(key, /) -> None\n\nRaises as put()."},
    {"_await_flush", queue_await_flush, METH_O,
     "_await_flush(ticket, /) -> None\n\nThe second part: waits for the disk."},
    {"_put_encoded", FAST(queue_put_encoded), "put_many() of what is encoded already."},
    {"_put_rows", queue_put_rows, METH_VARARGS,
     "_put_rows($self, data, size, atomic, timeout, delay, /)\n--\n\nput_many() of each `size` "
     "bytes."},
    {"flush", queue_flush, METH_NOARGS,
     "flush($self, /)\n--\n\nReturn when everything published before the call is durable, whatever "
     "the policy, and\nthe acks of this handle's consumer too. Raises FlushFailed, Poisoned."},
    {"seal", queue_seal, METH_NOARGS,
     "seal($self, /)\n--\n\n"
     "Stop accepting items from all processes.\n\n"
     "Puts raise :exc:`Sealed` until :meth:`unseal` is called. The consumer receives the\n"
     "remaining items and then gets :exc:`Sealed` too. The change is durable on return."},
    {"unseal", queue_unseal, METH_NOARGS,
     "unseal($self, /)\n--\n\n"
     "Accept items again after :meth:`seal`. The change is durable on return."},
    {"_share", queue_share, METH_O,
     "_share($self, other, /)\n--\n\nInitialize this object with the handle and decoder of other."},
    {"_producer_blocked", queue_producer_blocked, METH_NOARGS,
     "_producer_blocked($self, /)\n--\n\nWhether a producer has been waiting for space."},
    {"_shut", queue_shut, METH_O,
     "_shut($self, at_once, /)\n--\n\nNo more puts through this handle, nothing more to take."},
    {"close", queue_close, METH_NOARGS,
     "close($self, /)\n--\n\nLeave the queue: flush what this handle published, close its "
     "consumer, "
     "wake its blocked\ncalls with Closed. Idempotent. Raises FlushFailed or Poisoned; the handle "
     "is closed all the same."},
    {"_members", queue_members, METH_NOARGS, "One tuple a member."},
    {"_options", queue_options, METH_NOARGS, "Options as stored."},
    {"_set_options", queue_set_options, METH_O, "Change stored options."},
    {"_keys", queue_encryption_keys, METH_NOARGS, "What look() tells, of this queue."},
    {"_add_key", queue_add_encryption_key, METH_VARARGS,
     "Record a key, durably; False: keys changed."},
    {"_stats", queue_stats, METH_NOARGS, "Counters and gauges as stored."},
    {"_still_there", queue_still_there, METH_NOARGS, "QueueRemoved when its files are gone."},
    {"_flush_at_exit", queue_flush_at_exit, METH_NOARGS,
     "_flush_at_exit($self, /)\n--\n\nFlush the items that wait for the interval timer."},
    {"_open_gate", queue_open_gate, METH_VARARGS,
     "Use the named semaphore of this st_dev and st_ino (0: unknown), or None: a futex."},
    {"_report_events", queue_report_events, METH_VARARGS, "Called with events worth a warning."},
    {"__class_getitem__", Py_GenericAlias, METH_O | METH_CLASS, "Queue[T], for type checkers."},
    {NULL, NULL, 0, NULL},
};

static PyGetSetDef queue_attributes[] = {
    {"uuid", queue_get_uuid, NULL, "32 hex digits that name this queue.", NULL},
    {"_files_uuid", queue_get_files_uuid, NULL, "The same in all backups of a queue.", NULL},
    {"path", queue_get_path, NULL, "Absolute path of the queue's directory.", NULL},
    {"_incarnation", queue_get_incarnation, NULL,
     "Number of this process's attachment; never reused.", NULL},
    {"_semaphore_name", queue_get_gate_name, NULL, "Name of the queue's semaphore.", NULL},
    {"_is_shutdown", queue_get_is_shutdown, NULL, "Whether _shut() was called.", NULL},
    {"closed", queue_get_closed, NULL, "True once close() was called.", NULL},
    {"_cipher", queue_get_cipher, queue_set_cipher,
     "None, or the FieldCipher that encrypts dedup keys and failure reasons.", NULL},
    {"_encode", queue_get_hook, queue_set_hook,
     "None, or a callable that makes bytes of what put() is given.",
     (void *)offsetof(struct queue_object, encode)},
    {"_decode", queue_get_hook, queue_set_hook,
     "None, or a callable that makes the value of an item that it is given.",
     (void *)offsetof(struct queue_object, decode)},
    {NULL, NULL, NULL, NULL, NULL},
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
    {0, NULL},
};

PyType_Spec queue_spec = {
    .name = "mpqueue._native.Queue",
    .basicsize = sizeof(struct queue_object),
    .flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_BASETYPE | Py_TPFLAGS_HAVE_GC,
    .slots = queue_slots,
};
