/* item.c - The Item and TypedItem types.
 *
 * An Item represents one delivery. It cannot be part of a reference cycle, so it is not tracked
 * by the garbage collector. A TypedItem also holds a decoded value and is tracked.
 *
 * I1. An Item that is deallocated while in flight returns to the queue. */
#include "python/item/item.h"

#include "python/support/arguments.h"
#include "python/support/error.h"
#include "python/support/free_threading.h"
#include "python/support/headers.h"
#include "python/support/state.h"
#include "python/handle/handle.h"
#include "python/handle/role.h"
#include "python/checks/interrupts.h"
#include "python/checks/put_retry.h"
#include "python/checks/shutdown.h"
#include "python/checks/block_entry.h"
#include "python/item/ack.h"
#include "python/item/body.h"
#include "python/item/lease.h"
#include "python/item/exit.h"
#include "python/item/nack.h"

/* ---- settling -------------------------------------------------------------------------------- */

void item_unreserve(struct item_object *item)
{
    if (!item->settled && role_check(item->role, nullptr) == MPQ_OK)
        (void)!mpq_unreserve(item->role->consumer, item->seq, item->token, nullptr);
    item->settled = 1;
}

static bool item_in_flight(const struct item_object *item)
{
    return !item->settled && role_check(item->role, nullptr) == MPQ_OK &&
           !mpq_consumer_is_closed(item->role->consumer) &&
           mpq_is_in_flight(item->role->consumer, item->seq, item->token);
}

static bool item_needs_role(const struct item_object *item)
{
    /* Checking `settled` is not enough, because a call such as rewind() ends a delivery without
     * updating its Item. */
    return item_in_flight(item);
}

void items_inherit_role(struct role *role)
{
    for (struct item_object *item = role->handle->items; item; item = item->next)
        if (item->role == role && (item->uses_role = item_needs_role(item)))
            role->users++;
}

/* Returns an unsettled item to the queue when its Item is deallocated. If the item came from
 * iterating over the consumer, on_drop first tells the iterator, which then raises UnsettledItem
 * instead of delivering the item again. */
static void item_dropped(struct item_object *item)
{
    PyObject *raised = PyErr_GetRaisedException();
    /* Do not warn if the item was dropped because of an exception, such as KeyboardInterrupt. */
    bool reported = raised != nullptr;
    if (item->on_drop && item_in_flight(item)) {
        PyObject *result = PyObject_CallFunction(item->on_drop, "K", (unsigned long long)item->seq);
        if (!result)
            error_report(item->on_drop);
        reported |= result == Py_True;
        Py_XDECREF(result);
    }
    const bool failed = item->started && item_in_flight(item) && !is_shutdown(raised);
    if (item_abandon(item, failed ? MPQ_CAUSE_UNKNOWN : MPQ_CAUSE_NONE) && !reported &&
        PyErr_WarnFormat(PyExc_RuntimeWarning, 1,
                         "%s: an item was dropped without ack or nack and will be delivered again; "
                         "use `with item:`, or call item.ack() or item.release()",
                         mpq_path(item->role->handle->queue)) < 0)
        error_report((PyObject *)Py_TYPE((PyObject *)item));
    PyErr_SetRaisedException(raised);
}

/* ---- construction ---------------------------------------------------------------------------- */

static PyObject *body_view(struct consumer_object *consumer, const struct mpq_item *item)
{
    PyObject *exporter = item_exporter(consumer->role, item);
    PyObject *memory = exporter ? PyMemoryView_FromObject(exporter) : nullptr;
    Py_XDECREF(exporter);
    return memory;
}

/* Allocates an Item, reusing a freed object if possible. Allocation would otherwise account for a
 * tenth of the cost of a delivery. */
static struct item_object *item_new(struct state *state, PyTypeObject *type)
{
    if (UNLIKELY(type != state->item_type)) {
        allocfunc allocate = (allocfunc)PyType_GetSlot(type, Py_tp_alloc);
        return (struct item_object *)allocate(type, 0);
    }
    if (LIKELY(state->free_count))
        return (struct item_object *)PyObject_Init(state->free_list[--state->free_count], type);
    return PyObject_New(struct item_object, type);
}

static void item_free(struct state *state, PyTypeObject *type, PyObject *object)
{
    if (LIKELY(type == state->item_type && state->free_count < FREE_LIST_MAX)) {
        state->free_list[state->free_count++] = object;
    } else {
        freefunc release = (freefunc)PyType_GetSlot(type, Py_tp_free);
        release(object);
    }
    Py_DECREF(type);
}

static inline void item_link(struct item_object *item)
{
    item->link = &item->role->handle->items;
    if ((item->next = *item->link))
        item->next->link = &item->next;
    *item->link = item;
}

static inline void item_unlink(struct item_object *item)
{
    if ((*item->link = item->next))
        item->next->link = item->link;
}

PyObject *item_wrap(struct consumer_object *consumer, const struct mpq_item *item, PyObject *body,
                    bool peeked)
{
    struct role *role = consumer->role;
    struct item_object *self = item_new(consumer->state, consumer->items);
    if (UNLIKELY(!self)) {
        mpq_segment_release(item->segment);
        if (!peeked)
            (void)!mpq_nack(role->consumer, item->seq, item->token, nullptr);
        return nullptr;
    }
    role->references++;
    self->role = role;
    self->seq = item->seq;
    self->epoch = item->frame_epoch;
    self->origin_seq = item->origin_seq;
    self->enqueued_at = item->enqueued_at;
    self->token = item->token;
    self->attempts = item->attempts;
    self->settled = peeked;
    self->acked = self->ack_refused = self->lost = self->single = 0;
    self->ext = self->headers = self->on_drop = self->outputs = self->read_id = nullptr;
    self->rejected = self->started = self->refusals = self->uses_role = 0;
    self->used = self->waiting = 0;
    self->blocks = 0;
    self->entered = (struct block_events){.interrupts = interrupts_count(), .puts = puts_started};
    self->signals = atomic_load(&signals_handled);
    item_link(self);
    if (UNLIKELY(consumer->typed))
        ((struct typed_object *)self)->decode =
            Py_XNewRef(((struct queue_object *)consumer->queue)->decode);
    if (body)
        self->body = Py_NewRef(body);
    else
        self->body = consumer->views && !peeked ? body_view(consumer, item)
                                                : bytes_copy(item, item->body, item->length);
    bool intact = self->body != nullptr;
    if (UNLIKELY(item->ext_length) && intact) {
        self->ext = bytes_copy(item, item->ext, item->ext_length);
        intact = self->ext != nullptr;
    }
    if (item->segment && intact)
        intact = item_intact(role, item, 1);
    mpq_segment_release(item->segment);
    if (LIKELY(intact))
        return (PyObject *)self;
    /* The item could not be delivered, so nack it. The attempt is counted, because an item that is
     * too large to copy would otherwise be retried forever. */
    if (!peeked && role_check(role, nullptr) == MPQ_OK)
        (void)!mpq_nack(role->consumer, item->seq, item->token, nullptr);
    self->settled = 1;
    Py_DECREF(self);
    return nullptr;
}

static void item_dealloc(PyObject *object)
{
    PyTypeObject *type = Py_TYPE(object);
    struct item_object *self = (struct item_object *)object;
    struct state *state = self->role->state;
    item_unlink(self);
    if (UNLIKELY(self->read_id != nullptr))
        retry_read_forget(self);
    if (!self->settled) {
        self->role->users += !self->uses_role;
        self->uses_role = 1;
        item_dropped(self);
    }
    if (UNLIKELY(self->uses_role))
        role_leave(self->role);
    Py_XDECREF(self->on_drop);
    Py_XDECREF(self->outputs);
    Py_XDECREF(self->read_id);
    Py_XDECREF(self->body);
    Py_XDECREF(self->headers);
    Py_XDECREF(self->ext);
    role_release(self->role);
    item_free(state, type, object);
}

/* ---- methods --------------------------------------------------------------------------------- */

/* Returns the item to the queue without counting a delivery attempt. If `loop_seq` is not NULL and
 * `delay_ns` is 0, also checks whether the application keeps reserving and releasing an item in a
 * loop. *loop_seq then receives the seq of that item, or 0 if there is no such loop. */
static mpq_status unreserve(struct item_object *self, uint64_t delay_ns, uint64_t *loop_seq,
                            struct mpq_error *error)
{
    mpq_status status = role_check(self->role, error);
    if (status != MPQ_OK)
        return status;
    struct mpq_consumer *consumer = self->role->consumer;
    if (delay_ns == 0)
        return mpq_release(consumer, self->seq, self->token, loop_seq, error);
    PyThreadState *thread = PyEval_SaveThread();
    status = mpq_nack_delayed(consumer, self->seq, self->token, false, delay_ns, error);
    PyEval_RestoreThread(thread);
    return status;
}

static PyObject *item_release(PyObject *object, PyObject *args, PyObject *kwargs)
{
    static char *names[] = {"delay", nullptr};
    struct item_object *self = (struct item_object *)object;
    struct mpq_error error;
    PyObject *delay = nullptr;
    uint64_t delay_ns;
    self->rejected = 1;
    if (!PyArg_ParseTupleAndKeywords(args, kwargs, "|O:release", names, &delay) ||
        delay_parse(delay, 0, &delay_ns) < 0)
        return nullptr;
    uint64_t loop_seq = 0;
    const mpq_status status = unreserve(self, delay_ns, &loop_seq, &error);
    if (status != MPQ_OK)
        return item_settle_failed(self, status, &error) < 0 ? nullptr : Py_NewRef(Py_None);
    self->settled = 1;
    if (loop_seq != 0) {
        if (self->role->loop_seq != loop_seq) {
            self->role->loop_seq = loop_seq;
            item_report(self->role, "report_release_loop", loop_seq);
        }
    }
    if (loop_seq != 0 || (delay_ns != 0 && delay_ns < BUSY_LOOP_PAUSE_NS))
        pause_busy_loop();
    Py_RETURN_NONE;
}

/* Implements Item._unreserve(), which returns the item to the queue without counting an attempt.
 * Unlike release(), it ignores errors from the core, does not set the `rejected` flag, and does not
 * detect an application that keeps reserving and releasing the same item. */
static PyObject *item_method_unreserve(PyObject *object, PyObject *args)
{
    struct item_object *self = (struct item_object *)object;
    PyObject *delay = nullptr;
    uint64_t delay_ns;
    if (!PyArg_ParseTuple(args, "|O:_unreserve", &delay) || delay_parse(delay, 0, &delay_ns) < 0)
        return nullptr;
    if (!self->settled)
        (void)!unreserve(self, delay_ns, nullptr, nullptr);
    self->settled = 1;
    Py_RETURN_NONE;
}

static PyObject *item_set_prefetched(PyObject *object, PyObject *flag)
{
    struct item_object *self = (struct item_object *)object;
    if (role_check(self->role, nullptr) == MPQ_OK)
        mpq_set_prefetched(self->role->consumer, self->seq, self->token, flag == Py_True);
    Py_RETURN_NONE;
}

static PyObject *item_enter(PyObject *object, PyObject *Py_UNUSED(ignored))
{
    struct item_object *self = (struct item_object *)object;
    item_start(self, true);
    if (LIKELY(self->blocks++ == 0))
        self->entered = block_events(self->role->state);
    /* The lease may have expired and the item been redelivered. If the item was reserved alone,
     * raise StaleItem: it probably waited in a busy thread pool, and processing both deliveries
     * would make the pool's backlog worse. If the item came from reserve_many(), enter the block
     * anyway, because raising would abort the application's loop over the other items. */
    if (LIKELY(item_in_flight(self)) || (item_is_lost(self) && !self->single)) {
        if (LIKELY(block_entry_check(self->role->state) == 0))
            return Py_NewRef(object);
        return block_fail(object, item_exit);
    }
    item_report_reentry(self);
    if (!self->settled)
        role_report_closed(self->role);
    if (block_throttle_retry(self->role, self->seq, self->acked, &self->refusals) < 0)
        return nullptr;
    struct mpq_error error = {.pid = -1};
    (void)snprintf(error.message, sizeof error.message,
                   "%s: cannot enter item %llu because it is %s; use `with item:` once, on an item "
                   "that is still reserved, and put any retries inside the block",
                   mpq_path(self->role->handle->queue), (unsigned long long)self->seq,
                   self->acked  ? "already acked"
                   : self->lost ? "no longer in flight (its lease expired)"
                                : "not in flight");
    const bool gone = !self->role->auto_closed && (role_check(self->role, &error) != MPQ_OK ||
                                                   mpq_consumer_is_closed(self->role->consumer));
    return error_raise_item(self->role->state, gone ? MPQ_CLOSED : MPQ_STALE, &error);
}

static PyObject *item_array(PyObject *object, PyObject *args, PyObject *kwargs)
{
    static char *names[] = {"dtype", nullptr};
    PyObject *dtype = Py_None;
    if (!PyArg_ParseTupleAndKeywords(args, kwargs, "|O:array", names, &dtype))
        return nullptr;
    return function_call("mpqueue._core.arrays", "of_item", "(OO)", object, dtype);
}

static PyObject *item_reduce(PyObject *Py_UNUSED(object), PyObject *Py_UNUSED(ignored))
{
    return PyErr_Format(PyExc_TypeError,
                        "cannot pickle an Item; send its body and id instead, and ack "
                        "it in the process that reserved it");
}

static PyObject *item_repr(PyObject *object)
{
    struct item_object *self = (struct item_object *)object;
    const Py_ssize_t size = PyObject_Size(self->body);
    if (size < 0) /* The body is a memoryview that the application has released. */
        PyErr_Clear();
    return PyUnicode_FromFormat("<mpqueue.Item seq=%llu attempts=%u bytes=%zd%s>",
                                (unsigned long long)self->seq, (unsigned)self->attempts,
                                size < 0 ? 0 : size, self->settled ? " settled" : "");
}

/* ---- attributes ------------------------------------------------------------------------------ */

static PyObject *item_get_body(PyObject *object, void *Py_UNUSED(closure))
{
    struct item_object *self = (struct item_object *)object;
    item_start(self, false);
    return Py_NewRef(self->body);
}

static PyObject *item_get_seq(PyObject *object, void *Py_UNUSED(closure))
{
    item_note_use((struct item_object *)object);
    return PyLong_FromUnsignedLongLong(((struct item_object *)object)->seq);
}

static PyObject *item_get_id(PyObject *object, void *Py_UNUSED(closure))
{
    struct item_object *self = (struct item_object *)object;
    item_note_use(self);
    uint64_t epoch = self->epoch, seq = self->origin_seq;
    const uint8_t *uuid = mpq_item_uuid(self->role->handle->queue, epoch);
    size_t length;
    const uint8_t *origin = item_ext_find(self, MPQ_EXT_ORIGIN, &length);
    if (origin && length >= 32) {
        uuid = origin;
        memcpy(&epoch, origin + 16, sizeof epoch);
        memcpy(&seq, origin + 24, sizeof seq);
    }
    char text[33];
    uuid_text(uuid, text);
    return PyUnicode_FromFormat("%s:%llu:%llu", text, (unsigned long long)epoch,
                                (unsigned long long)seq);
}

/* Returns the deduplication key that the producer passed, or None if it passed none. `mpqueue
 * import` can add the item's ID to the stored key, and this function removes it:
 * - "ID" becomes None. The item had no key.
 * - "ID\0KEY" becomes "KEY". The import added the ID because KEY may already have been in use. */
static PyObject *without_id(PyObject *item, PyObject *stored)
{
    char *key;
    Py_ssize_t length, size;
    if (PyBytes_AsStringAndSize(stored, &key, &length) < 0)
        return nullptr;
    if (length <= 32 || key[32] != ':')
        return Py_NewRef(stored);
    PyObject *id = item_get_id(item, nullptr), *result = nullptr;
    const char *text = id ? PyUnicode_AsUTF8AndSize(id, &size) : nullptr;
    /* The key's prefix is the part before its first NUL byte. If `mpqueue import` generated the
     * key, the prefix is the item's ID, optionally followed by "@" and more text, such as the time
     * of the put and a checksum of the content. */
    const Py_ssize_t prefix = (Py_ssize_t)strlen(key);
    if (text && (strcspn(key, "@") != (size_t)size || memcmp(text, key, (size_t)size) != 0))
        result = Py_NewRef(stored);
    else if (text && length > prefix + 1)
        result = PyBytes_FromStringAndSize(key + prefix + 1, length - prefix - 1);
    else if (text)
        result = Py_NewRef(Py_None);
    Py_XDECREF(id);
    return result;
}

static PyObject *item_get_key(PyObject *object, void *Py_UNUSED(closure))
{
    struct item_object *self = (struct item_object *)object;
    item_start(self, false);
    size_t length;
    const uint8_t *key = item_ext_find(self, MPQ_EXT_KEY, &length);
    if (!key)
        Py_RETURN_NONE;
    PyObject *cipher = self->role->handle->cipher;
    PyObject *stored = cipher ? PyObject_CallMethod(cipher, "decrypt_key", "y#", (const char *)key,
                                                    (Py_ssize_t)length)
                              : PyBytes_FromStringAndSize((const char *)key, (Py_ssize_t)length);
    if (!stored || stored == Py_None)
        return stored;
    PyObject *result = without_id(object, stored);
    /* The application might retry the item with `q.put(item.value, key=item.key)`, but that put
     * would be discarded as a duplicate. Remember the key object, so that put_retry.c can refuse
     * such a put. This is unnecessary in two cases:
     * - The item was settled without an ack, as by a nack, so discarding the put loses nothing.
     * - An import changed the stored key (see without_id()), so the put would not be a
     *   duplicate. */
    if (result == stored && (!self->settled || self->acked)) {
        Py_DECREF(result);
        result = retry_key_remember(self, stored);
    }
    Py_DECREF(stored);
    return result;
}

static PyObject *item_get_stored_headers(PyObject *object, void *Py_UNUSED(closure))
{
    struct item_object *self = (struct item_object *)object;
    if (!self->ext)
        return PyDict_New();
    return headers_decode((const uint8_t *)PyBytes_AsString(self->ext),
                          (size_t)PyBytes_Size(self->ext));
}

static PyObject *item_get_headers(PyObject *object, void *closure)
{
    struct item_object *self = (struct item_object *)object;
    if (!self->headers) {
        item_start(self, false);
        field_replace(&self->headers, item_get_stored_headers(object, closure));
    }
    return Py_XNewRef(self->headers);
}

static PyObject *item_get_codec_name(PyObject *object, void *Py_UNUSED(closure))
{
    const struct mpq_options options = handle_options(((struct item_object *)object)->role->handle);
    const size_t length = strnlen(options.codec, sizeof options.codec);
    return length ? PyUnicode_FromStringAndSize(options.codec, (Py_ssize_t)length)
                  : PyUnicode_FromString("bytes");
}

static PyObject *item_get_enqueued_at(PyObject *object, void *Py_UNUSED(closure))
{
    return PyFloat_FromDouble((double)((struct item_object *)object)->enqueued_at / 1e9);
}

static PyObject *item_get_rejected(PyObject *object, void *Py_UNUSED(closure))
{
    const struct item_object *self = (struct item_object *)object;
    return PyBool_FromLong(self->rejected && !self->acked);
}

static int item_set_rejected(PyObject *object, PyObject *value, void *Py_UNUSED(closure))
{
    ((struct item_object *)object)->rejected = value == Py_True;
    return 0;
}

static PyObject *item_get_extension(PyObject *object, void *Py_UNUSED(closure))
{
    PyObject *ext = ((struct item_object *)object)->ext;
    return ext ? Py_NewRef(ext) : PyBytes_FromStringAndSize(nullptr, 0);
}

static PyObject *item_get_settled(PyObject *object, void *Py_UNUSED(closure))
{
    struct item_object *self = (struct item_object *)object;
    /* Ask the core, because rewind() or a redelivery ends a delivery without setting `settled`. */
    if (!self->settled && role_check(self->role, nullptr) == MPQ_OK)
        return PyBool_FromLong(!mpq_is_in_flight(self->role->consumer, self->seq, self->token));
    return PyBool_FromLong(self->settled || self->role->auto_closed);
}

/* ---- typed items ----------------------------------------------------------------------------- */

int typed_decode(struct typed_object *typed)
{
    if (typed->value)
        return 0;
    if (!typed->decode) /* the decoder was unset or cleared by the garbage collector */
        return FAIL(PyExc_AttributeError, "this item has no decoder");
    item_start(&typed->item, false);
    PyObject *decoder = Py_NewRef(typed->decode), *decode = PyTuple_GetItem(decoder, 0);
    PyObject *value =
        decode ? UNLOCKED(PyObject_CallFunctionObjArgs(decode, typed->item.body, nullptr))
               : nullptr;
    if (!value && PyErr_ExceptionMatches(PyExc_Exception))
        error_raise_decode(decoder, (PyObject *)typed);
    Py_DECREF(decoder);
    if (!value)
        return -1;
    if (typed->value) /* another thread decoded the item first, so use its value */
        Py_DECREF(value);
    else
        typed->value = value;
    return 0;
}

static PyObject *typed_get_value(PyObject *object, void *Py_UNUSED(closure))
{
    struct typed_object *typed = (struct typed_object *)object;
    return typed_decode(typed) < 0 ? nullptr : Py_NewRef(typed->value);
}

static int typed_traverse(PyObject *object, visitproc visit, void *arg)
{
    struct typed_object *typed = (struct typed_object *)object;
    Py_VISIT(Py_TYPE(object));
    Py_VISIT(typed->decode);
    Py_VISIT(typed->value);
    return 0;
}

static int typed_clear(PyObject *object)
{
    struct typed_object *typed = (struct typed_object *)object;
    Py_CLEAR(typed->decode);
    Py_CLEAR(typed->value);
    return 0;
}

static void typed_dealloc(PyObject *object)
{
    PyObject_GC_UnTrack(object);
    (void)typed_clear(object);
    item_dealloc(object);
}

/* ---- types ----------------------------------------------------------------------------------- */

SETTLING_FAST(item, item_method_ack)
SETTLING_FAST(item, item_method_nack)
SETTLING_FAST(item, item_method_dead_letter)
SETTLING_KEYWORDS(item, item_release)
SETTLING_METHOD(item, item_extend_lease)
SETTLING_METHOD(item, item_method_unreserve)
SETTLING_METHOD(item, item_enter)
SETTLING_METHOD(item, item_exit)

static PyMethodDef item_methods[] = {
    {"ack", FAST(item_method_ack_settling),
     "ack($self, /, *, durable=False)\n"
     "--\n\n"
     "Acknowledge the item as processed and remove it from the queue.\n\n"
     "Items can be acked in any order and from any thread. Acking an item twice is harmless.\n\n"
     "The ack survives a process crash immediately. It reaches the disk within `ack_linger`\n"
     "seconds, unless the durability policy is \"none\". A power cut before then can cause\n"
     "a redelivery.\n\n"
     "Args:\n"
     "    durable: If true, wait until the ack is on disk. The \"sync\" policy always waits.\n\n"
     "Raises:\n"
     "    StaleItem: The item was already settled without an ack.\n"
     "    ConsumerGone: The consumer is closed or belongs to the parent process.\n"
     "    FlushFailed: The ack could not be written to disk.\n\n"
     "Example::\n\n"
     "    item = consumer.reserve()\n"
     "    process(item.value)\n"
     "    item.ack()"},
    {"nack", FAST(item_method_nack_settling),
     "nack($self, /, delay=None, *, reason=None)\n"
     "--\n\n"
     "Return the item to the queue after a failed attempt.\n\n"
     "The item keeps its sequence number, and needs no free space. Other items are delivered\n"
     "while it is delayed, and the delay is as durable as an ack. An item that has reached\n"
     "`max_attempts` is dead-lettered instead of being delivered again.\n\n"
     "Args:\n"
     "    delay: Seconds before the item can be delivered again. None uses the queue's\n"
     "        `backoff` option, which by default delays every retry after the first. Even with a\n"
     "        delay of 0, newer items can overtake an item that has failed twice. To keep the\n"
     "        order instead, set the queue's `backoff` option to ``(0,)``.\n"
     "    reason: A description of the failure. If the queue has `max_attempts`, it is\n"
     "        included in the item's dead letter.\n\n"
     "Raises:\n"
     "    StaleItem: The item was already settled, or its consumer is closed.\n\n"
     "Example::\n\n"
     "    try:\n"
     "        send(item.value)\n"
     "    except ConnectionError as error:\n"
     "        item.nack(delay=30, reason=str(error))\n"
     "    else:\n"
     "        item.ack()"},
    {"dead_letter", FAST(item_method_dead_letter_settling),
     "dead_letter($self, /, reason='rejected')\n"
     "--\n\n"
     "Move the item to the dead-letter queue.\n\n"
     "The dead letter is made durable before the item is removed from this queue.\n\n"
     "Args:\n"
     "    reason: The explanation to store with the dead letter.\n\n"
     "Raises:\n"
     "    Full: The dead-letter queue is full. The item remains reserved.\n"
     "    NoSpace: The disk is full. The item remains reserved.\n"
     "    StaleItem: The item was already settled, or its consumer is closed."},
    {"array", (PyCFunction)(void (*)(void))item_array, METH_VARARGS | METH_KEYWORDS,
     "array($self, /, dtype=None)\n"
     "--\n\n"
     "Return the body as a read-only NumPy array without copying it.\n\n"
     "Args:\n"
     "    dtype: The element type. If None, the body must have been written by the \"numpy\"\n"
     "        codec or `numpy.save()`, and the stored type and shape are used.\n\n"
     "Returns:\n"
     "    A `numpy.ndarray` of the data, after any decoding by the queue's codec.\n\n"
     "Raises:\n"
     "    ValueError: The body is not an array of the requested type."},
    {"extend_lease", item_extend_lease_settling, METH_O,
     "extend_lease($self, seconds, /)\n"
     "--\n\n"
     "Set the item's lease to expire `seconds` from now.\n\n"
     "If the queue had no `lease_timeout` when the item was delivered, only 0 has an effect.\n\n"
     "Args:\n"
     "    seconds: The seconds until the lease expires. This may shorten the lease.\n"
     "        0 ends this delivery and returns the item to the queue.\n\n"
     "Raises:\n"
     "    StaleItem: The item was already settled, or was redelivered after its lease expired."},
    {"release", (PyCFunction)(void (*)(void))item_release_settling, METH_VARARGS | METH_KEYWORDS,
     "release($self, /, delay=0)\n"
     "--\n\n"
     "Return the item to the queue without counting a delivery attempt.\n\n"
     "This undoes the reservation. The item keeps its position, so it is delivered again before\n"
     "newer items. To let other items go first, pass a delay. After a failure, use `nack()`.\n"
     "After an item's 1,000th release, each call sleeps for a millisecond to avoid a busy loop.\n"
     "Newer items can then overtake it, unless the queue's `backoff` option ends with 0.\n\n"
     "Args:\n"
     "    delay: Seconds before the item can be delivered again. With a nonzero delay below one\n"
     "        millisecond, the call also sleeps for a millisecond.\n\n"
     "Raises:\n"
     "    StaleItem: The item was already settled, or its consumer is closed."},
    {"_unreserve", item_method_unreserve_settling, METH_VARARGS,
     "_unreserve($self, delay=0, /)\n"
     "--\n\n"
     "Like release(), but ignore errors such as a stale reservation."},
    {"_set_prefetched", item_set_prefetched, METH_O,
     "_set_prefetched($self, prefetched, /)\n--\n\n"
     "Set whether the item is prefetched: reserved, but not yet passed to the application.\n"
     "rewind() ignores a prefetched item. Clearing the flag restarts the item's lease."},
    {"_count_attempt", item_count_attempt, METH_NOARGS,
     "_count_attempt($self, /)\n--\n\n"
     "Count this delivery as an attempt; see Consumer._supervise()."},
    {"_refund_attempt", item_refund_attempt, METH_NOARGS,
     "_refund_attempt($self, /)\n--\n\n"
     "Undo _count_attempt(). The item stays in flight."},
    {"_note_waiting", item_note_waiting, METH_NOARGS,
     "_note_waiting($self, /)\n--\n\n"
     "Keep a crash from counting as an attempt until the processing of the item starts."},
    {"__enter__", item_enter_settling, METH_NOARGS, nullptr},
    {"__exit__", item_exit_settling, METH_VARARGS, nullptr},
    {"__reduce__", item_reduce, METH_NOARGS, nullptr},
    {"__class_getitem__", Py_GenericAlias, METH_O | METH_CLASS, "Item[T], for type checkers."},
    {},
};

static PyMemberDef item_members[] = {
    {"_epoch", Py_T_ULONGLONG, offsetof(struct item_object, epoch), Py_READONLY,
     "The epoch in which the item's current frame was written."},
    {"attempts", Py_T_UINT, offsetof(struct item_object, attempts), Py_READONLY,
     "The number of delivery attempts, including this one. Peeks and releases do not count."},
    {"_on_drop", Py_T_OBJECT_EX, offsetof(struct item_object, on_drop), 0,
     "A callback that receives the seq if the item is deallocated while in flight. The\n"
     "callback must not refer to the item, because that cycle would never be collected."},
    {"_stored_body", Py_T_OBJECT_EX, offsetof(struct item_object, body), Py_READONLY,
     "See otel.py."},
    {"_blocks", Py_T_UINT, offsetof(struct item_object, blocks), 0, "The depth of `with` blocks."},
    {"_puts_started", Py_T_ULONGLONG, offsetof(struct item_object, entered.puts), Py_READONLY,
     "The value of puts_started() when the processing of the item began."},
    {"_signals", Py_T_UINT, offsetof(struct item_object, signals), Py_READONLY,
     "The value of signals_handled() at the delivery."},
    {"_acked", Py_T_BOOL, offsetof(struct item_object, acked), Py_READONLY,
     "Whether an ack succeeded."},
    {"_outputs", Py_T_OBJECT_EX, offsetof(struct item_object, outputs), 0, "See mpqueue.pipeline."},
    {},
};

static PyGetSetDef item_attributes[] = {
    {"body", item_get_body, nullptr,
     "The stored bytes, or a read-only memoryview if the consumer has `views=True`.", nullptr},
    {"value", item_get_body, nullptr,
     "The value that was put.\n\n"
     "Without a codec, this is the same as `body`. With a codec, the body is decoded on\n"
     "first access, which can raise `CodecError`.",
     nullptr},
    {"seq", item_get_seq, nullptr,
     "The item's sequence number. It changes if requeue() or compaction moves the item.", nullptr},
    {"id", item_get_id, nullptr,
     "A unique string that stays the same when the item is redelivered or moved.\n\n"
     "Its format is ``uuid:epoch:seq``.",
     nullptr},
    {"enqueued_at", item_get_enqueued_at, nullptr,
     "The time of the original put, in seconds since the Unix epoch.\n\n"
     "During a burst of puts it can be early by tens of microseconds.",
     nullptr},
    {"key", item_get_key, nullptr,
     "The item's deduplication key as bytes, or None if it has no key.", nullptr},
    {"headers", item_get_headers, nullptr,
     "A dict of the item's headers. Changing it does not change the stored item.", nullptr},
    {"_stored_headers", item_get_stored_headers, nullptr, "The headers as they were put.", nullptr},
    {"_rejected", item_get_rejected, item_set_rejected,
     "Whether the item is unacked and a nack, release, requeue or dead-letter was tried.", nullptr},
    {"_ack_refused", item_get_ack_refused, item_set_ack_refused, "See mpqueue.inbox.", nullptr},
    {"_lost", item_get_lost, nullptr, "Whether lease expiry has ended this delivery.", nullptr},
    {"_codec_name", item_get_codec_name, nullptr, "The codec name of the item's queue.", nullptr},
    {"_extension", item_get_extension, nullptr, "The frame's encoded extension.", nullptr},
    {"settled", item_get_settled, nullptr,
     "Whether this delivery has ended, for example by an ack, a nack or a redelivery.\n\n"
     "This is always true for a peeked item. Closing the consumer does not make it true.",
     nullptr},
    {},
};

static PyType_Slot item_slots[] = {
    {Py_tp_doc,
     "One delivery of an item to the consumer.\n\n"
     "Settle the item by calling :meth:`ack`, :meth:`nack`, :meth:`release` or\n"
     ":meth:`dead_letter`, or use it in a `with` block. Unless the item is already settled, the\n"
     "block acks it on a normal exit and nacks it on an exception. If an attempt to nack,\n"
     "release, requeue or dead-letter the item has failed, the block nacks it even if the error\n"
     "was caught.\n\n"
     "Entering the block of a settled item raises :exc:`StaleItem`. If the consumer is closed\n"
     "inside the block, an unsettled item returns to the queue and :exc:`Closed` is raised.\n\n"
     "If the lease expires and the item is redelivered, settling the old delivery only logs a\n"
     "warning. Entering its block raises :exc:`StaleItem`, except for an item from\n"
     "`reserve_many()`, whose block runs but does not ack.\n\n"
     "A generator must not yield inside the block, because resuming it would ack the item.\n"
     "Entering such a block nacks the item and raises :exc:`UnsettledItem`.\n\n"
     "An item that is garbage-collected while unsettled returns to the queue. This causes a\n"
     "`RuntimeWarning`, or :exc:`UnsettledItem` in the loop that delivered it.\n\n"
     "If an item is garbage-collected or its consumer is closed, the delivery counts as an\n"
     "attempt only if processing had started. Processing starts when the `with` block is entered\n"
     "or when `value`, `body`, `headers` or `key` is read.\n\n"
     "No attempt is counted if one of these orderly shutdowns ends the block or the consumer:\n\n"
     "- `KeyboardInterrupt`.\n"
     "- `SystemExit` with status 0, 130 or 143, unless it was raised while handling an error,\n"
     "  or the thread has already survived an exit from this item's block.\n"
     "- Cancellation by `asyncio.run()`, when it stops for one of these reasons or because its\n"
     "  main coroutine has returned.\n"
     "- Any cancellation, if the program has handled SIGINT or SIGTERM since the delivery.\n\n"
     "Example::\n\n"
     "    for item in consumer:\n"
     "        with item:\n"
     "            process(item.value)"},
    {Py_tp_dealloc, item_dealloc},
    {Py_tp_repr, item_repr},
    {Py_tp_methods, item_methods},
    {Py_tp_members, item_members},
    {Py_tp_getset, item_attributes},
    {},
};

PyType_Spec item_spec = {
    .name = "mpqueue.Item",
    .basicsize = sizeof(struct item_object),
    .flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_BASETYPE | Py_TPFLAGS_DISALLOW_INSTANTIATION,
    .slots = item_slots,
};

static PyGetSetDef typed_attributes[] = {
    {"value", typed_get_value, nullptr,
     "The body, decoded on first use and cached. Raises `CodecError` if decoding fails.", nullptr},
    {},
};

static PyType_Slot typed_slots[] = {
    {Py_tp_doc, "An item of a queue with a codec."},
    {Py_tp_dealloc, typed_dealloc},
    {Py_tp_traverse, typed_traverse},
    {Py_tp_clear, typed_clear},
    {Py_tp_getset, typed_attributes},
    {},
};

PyType_Spec typed_item_spec = {
    .name = "mpqueue._native.TypedItem",
    .basicsize = sizeof(struct typed_object),
    .flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_BASETYPE | Py_TPFLAGS_HAVE_GC |
             Py_TPFLAGS_DISALLOW_INSTANTIATION,
    .slots = typed_slots,
};
