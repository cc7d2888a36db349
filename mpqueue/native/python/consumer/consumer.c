/* consumer.c - The Consumer type: opening, closing, attributes and the method table.
 *
 * A role is the reference-counted core consumer that a Consumer shares with its items. The
 * methods that reserve and settle items are in the other files of this folder.
 *
 * I1. A Consumer keeps its role until it is deallocated, even after close(). */
#include "python/consumer/consumer.h"

#include "python/support/arguments.h"
#include "python/support/error.h"
#include "python/support/state.h"
#include "python/handle/handle.h"
#include "python/handle/objects.h"
#include "python/handle/role.h"
#include "python/handle/waiter.h"
#include "python/checks/block_entry.h"
#include "python/checks/interrupts.h"
#include "python/item/item.h"
#include "python/item/refund.h"
#include "python/item/reserved.h"
#include "python/consumer/loss.h"
#include "python/consumer/redrive.h"
#include "python/consumer/reserve.h"
#include "python/consumer/reserve_many.h"
#include "python/consumer/reserve_run.h"
#include "python/consumer/settle.h"

#define PEEK_MAX 65536u

/* ---- methods --------------------------------------------------------------------------------- */

static PyObject *consumer_end_seq(PyObject *object, PyObject *Py_UNUSED(ignored))
{
    struct role *role = role_of((struct consumer_object *)object);
    if (!role)
        return nullptr;
    uint64_t seq = 0;
    struct mpq_error error;
    const mpq_status status = mpq_end_seq(role->consumer, &seq, &error);
    return status == MPQ_OK ? PyLong_FromUnsignedLongLong(seq)
                            : error_raise(role->state, status, &error);
}

static PyObject *set_count(PyObject *object, PyObject *argument, typeof(mpq_set_exempt) *set)
{
    const uint64_t count = PyLong_AsUnsignedLongLong(argument);
    struct role *role = PyErr_Occurred() ? nullptr : role_of((struct consumer_object *)object);
    if (!role)
        return nullptr;
    struct mpq_error error;
    const mpq_status status = set(role->consumer, count, &error);
    return status == MPQ_OK ? Py_NewRef(Py_None) : error_raise(role->state, status, &error);
}

static PyObject *consumer_set_unfinished(PyObject *object, PyObject *argument)
{
    return set_count(object, argument, mpq_set_unfinished);
}

static PyObject *consumer_set_exempt(PyObject *object, PyObject *argument)
{
    return set_count(object, argument, mpq_set_exempt);
}

static PyObject *consumer_acks_wait(PyObject *object, PyObject *Py_UNUSED(ignored))
{
    const struct role *role = ((struct consumer_object *)object)->role;
    return PyBool_FromLong(role && role_check(role, nullptr) == MPQ_OK &&
                           mpq_ack_needs_sync(role->consumer));
}

static PyObject *consumer_at_end(PyObject *object, PyObject *Py_UNUSED(ignored))
{
    struct role *role = role_of((struct consumer_object *)object);
    if (!role)
        return nullptr;
    bool at_end;
    struct mpq_error error;
    const mpq_status status = mpq_consumer_at_end(role->consumer, &at_end, &error);
    return status == MPQ_OK ? PyBool_FromLong(at_end) : error_raise(role->state, status, &error);
}

static PyObject *consumer_next_delay(PyObject *object, PyObject *Py_UNUSED(ignored))
{
    struct consumer_object *self = (struct consumer_object *)object;
    struct role *role = role_of(self);
    if (!role)
        return nullptr;
    if (self->pending) /* The next reserve raises a saved Corrupt error without waiting. */
        return PyFloat_FromDouble(0.0);
    uint64_t ns;
    struct mpq_error error;
    const mpq_status status = mpq_next_delay(role->consumer, &ns, &error);
    if (status != MPQ_OK)
        return error_raise(self->state, status, &error);
    if (ns == UINT64_MAX)
        Py_RETURN_NONE;
    return PyFloat_FromDouble((double)ns / 1e9);
}

static PyObject *consumer_peek_many(PyObject *object, PyObject *number)
{
    struct consumer_object *self = (struct consumer_object *)object;
    uint64_t wanted;
    struct role *role = number_parse(number, "n", &wanted) < 0 ? nullptr : role_of(self);
    if (!role)
        return nullptr;
    const uint32_t count = wanted < PEEK_MAX ? (uint32_t)wanted : PEEK_MAX;
    struct mpq_item *items = PyMem_Malloc((count + 1) * sizeof *items);
    if (!items)
        return PyErr_NoMemory();
    uint32_t found = 0;
    struct mpq_error error;
    PyThreadState *thread = PyEval_SaveThread();
    const mpq_status status = mpq_peek_many(role->consumer, items, count, &found, &error);
    PyEval_RestoreThread(thread);
    PyObject *list = status == MPQ_OK ? PyList_New(0) : error_raise(self->state, status, &error);
    for (uint32_t i = 0; i < found; i++) {
        if (!list) {
            mpq_segment_release(items[i].segment);
            continue;
        }
        PyObject *item = item_wrap(self, &items[i], nullptr, true);
        if ((!item && PyErr_Occurred()) || (item && PyList_Append(list, item) < 0))
            Py_CLEAR(list);
        Py_XDECREF(item);
    }
    PyMem_Free(items);
    return list;
}

static PyObject *consumer_discard_until(PyObject *object, PyObject *number)
{
    struct consumer_object *self = (struct consumer_object *)object;
    uint64_t seq, dropped = 0;
    struct role *role = number_parse(number, "seq", &seq) < 0 ? nullptr : role_of(self);
    if (!role)
        return nullptr;
    struct mpq_error error;
    PyThreadState *thread = PyEval_SaveThread();
    const mpq_status status = mpq_discard_until(role->consumer, seq, &dropped, &error);
    PyEval_RestoreThread(thread);
    if (status != MPQ_OK)
        return error_raise(self->state, status, &error);
    return PyLong_FromUnsignedLongLong(dropped);
}

static PyObject *consumer_fileno(PyObject *object, PyObject *Py_UNUSED(ignored))
{
    struct consumer_object *self = (struct consumer_object *)object;
    struct role *role = role_of(self);
    if (!role)
        return nullptr;
    struct mpq_error error;
    int fd;
    mpq_status status = mpq_consumer_fd(role->consumer, &fd, &error);
    if (status != MPQ_OK)
        return error_raise(self->state, status, &error);
    return PyLong_FromLong(fd);
}

static PyObject *consumer_supervise(PyObject *object, PyObject *max_attempts)
{
    const unsigned long limit = PyLong_AsUnsignedLong(max_attempts);
    struct role *role = PyErr_Occurred() ? nullptr : role_of((struct consumer_object *)object);
    if (!role)
        return nullptr;
    mpq_supervise(role->consumer, limit > UINT32_MAX ? UINT32_MAX : (uint32_t)limit);
    Py_RETURN_NONE;
}

static PyObject *consumer_keep_order(PyObject *object, PyObject *Py_UNUSED(ignored))
{
    struct role *role = role_of((struct consumer_object *)object);
    if (!role)
        return nullptr;
    struct mpq_error error;
    const mpq_status status = mpq_keep_order(role->consumer, &error);
    return status == MPQ_OK ? Py_NewRef(Py_None) : error_raise(role->state, status, &error);
}

/* ---- closing --------------------------------------------------------------------------------- */

static int role_close(struct consumer_object *self)
{
    struct role *role = self->role;
    if (!role->closing) { /* on_loss or another thread may have started the close */
        /* Do not release the items or undo their attempts if this consumer was inherited through
         * fork(), because the items in flight then belong to the parent process. */
        if (mpq_consumer_is_local(role->consumer))
            items_refund(role->handle);
        role->closing = true;
    }
    struct mpq_error error;
    PyThreadState *thread = PyEval_SaveThread();
    mpq_status status = mpq_consumer_close(role->consumer, &error);
    PyEval_RestoreThread(thread);
    if (status == MPQ_OK || status == MPQ_FORKED || status == MPQ_CLOSED)
        return 0;
    return FAIL_STATUS(self->state, status, &error);
}

static PyObject *consumer_close(PyObject *object, PyObject *ignored)
{
    struct consumer_object *self = (struct consumer_object *)object;
    if (!self->role)
        Py_RETURN_NONE;
    /* If another thread is already closing the consumer, do not report lost items, but still call
     * role_close(). That function waits for the other thread to finish, so the acks are durable
     * when this close() returns. */
    PyObject *reported =
        self->role->closing ? Py_NewRef(Py_None) : consumer_report_losses(object, ignored);
    PyObject *raised = PyErr_GetRaisedException(); /* Close even if on_loss raised. */
    const int failed = role_close(self);
    if (failed < 0)
        Py_XDECREF(raised);
    else
        PyErr_SetRaisedException(raised);
    if (failed < 0)
        Py_CLEAR(reported);
    return reported;
}

/* ---- attributes ------------------------------------------------------------------------------ */

static PyObject *consumer_get_closed(PyObject *object, void *Py_UNUSED(closure))
{
    struct role *role = ((struct consumer_object *)object)->role;
    return PyBool_FromLong(!role || role_check(role, nullptr) != MPQ_OK ||
                           mpq_consumer_is_closed(role->consumer));
}

static PyObject *consumer_get_on_loss(PyObject *object, void *Py_UNUSED(closure))
{
    PyObject *on_loss = ((struct consumer_object *)object)->on_loss;
    return Py_NewRef(on_loss ? on_loss : Py_None);
}

/* Raises TypeError unless `on_loss` is an ordinary callable. An `async def` function is rejected
 * because it would never be awaited, so losses would go unreported. */
static int check_on_loss(PyObject *on_loss)
{
    if (!PyCallable_Check(on_loss))
        return FAIL(PyExc_TypeError, "on_loss must be callable or None, not %R", on_loss);
    PyObject *answer = function_call("inspect", "iscoroutinefunction", "(O)", on_loss);
    if (!answer)
        return -1;
    const bool is_async = answer == Py_True;
    Py_DECREF(answer);
    if (is_async)
        return FAIL(PyExc_TypeError, "on_loss cannot be an async function; define %R with `def`",
                    on_loss);
    return 0;
}

static int consumer_set_on_loss(PyObject *object, PyObject *value, void *Py_UNUSED(closure))
{
    struct consumer_object *self = (struct consumer_object *)object;
    if (value && value != Py_None && check_on_loss(value) < 0)
        return -1;
    PyObject *old = self->on_loss;
    self->on_loss = value && value != Py_None ? Py_NewRef(value) : nullptr;
    Py_XDECREF(old);
    return 0;
}

/* ---- type ------------------------------------------------------------------------------------ */

static PyObject *consumer_new(PyTypeObject *type, PyObject *Py_UNUSED(args),
                              PyObject *Py_UNUSED(kwargs))
{
    struct state *state = state_of(type);
    allocfunc allocate = (allocfunc)PyType_GetSlot(type, Py_tp_alloc);
    struct consumer_object *self = state ? (struct consumer_object *)allocate(type, 0) : nullptr;
    if (self)
        self->state = state;
    return (PyObject *)self;
}

/* Acquires the consumer role, waiting up to `timeout` nanoseconds for another consumer to close. */
static int consumer_adopt(struct consumer_object *self, struct queue_object *queue,
                          uint64_t timeout)
{
    struct handle *handle = handle_if_open(queue);
    struct role *role = handle ? PyMem_Calloc(1, sizeof *role) : nullptr;
    if (!role) {
        if (handle)
            PyErr_NoMemory();
        return -1;
    }
    struct mpq_error error;
    struct waiter waiter;
    waiter_begin(&waiter, handle, deadline_after(timeout));
    mpq_status status = mpq_consumer_open(handle->queue, &waiter.call, &role->consumer, &error);
    (void)waiter_end(&waiter, status); /* an interrupted open leaves nothing to clean up */
    if (status != MPQ_OK) {
        PyMem_Free(role);
        return FAIL_STATUS(self->state, status, &error);
    }
    role->references = role->users = 1;
    role->handle = handle;
    role->state = self->state;
    handle->references++;
    self->role = role;
    return 0;
}

static int consumer_init(PyObject *object, PyObject *args, PyObject *kwargs)
{
    static char *names[] = {"queue", "wait", "views", "on_loss", "item_type", nullptr};
    struct consumer_object *self = (struct consumer_object *)object;
    PyObject *queue, *wait = nullptr, *on_loss = nullptr, *items = nullptr;
    int views = 0;
    uint64_t timeout = 0;
    if (!PyArg_ParseTupleAndKeywords(args, kwargs, "O!|OpOO!:Consumer", names,
                                     self->state->queue_type, &queue, &wait, &views, &on_loss,
                                     &PyType_Type, &items))
        return -1;
    if (wait && wait != Py_None && seconds_parse(wait, "wait", &timeout) < 0)
        return -1;
    if (block_entry_load(self->state) < 0)
        return -1;
    interrupts_watch();
    /* Check for a repeated __init__() only now, because parsing the arguments can run Python code
     * that calls __init__() again. */
    if (self->role || self->opening)
        return FAIL(PyExc_TypeError, "this consumer is already open");
    self->typed = ((struct queue_object *)queue)->decode != nullptr;
    PyTypeObject *base = self->typed ? self->state->typed_item_type : self->state->item_type;
    PyTypeObject *type = items ? (PyTypeObject *)items : base;
    if (!PyType_IsSubtype(type, base))
        return FAIL(PyExc_TypeError, "item_type must be %s or a subclass of it",
                    self->typed ? "TypedItem" : "Item");
    self->views = views != 0;
    Py_CLEAR(self->items);
    self->items = (PyTypeObject *)Py_NewRef((PyObject *)type);
    Py_CLEAR(self->queue);
    self->queue = Py_NewRef(queue);
    if (consumer_set_on_loss(object, on_loss, nullptr) < 0)
        return -1;
    self->opening = 1;
    const int failed = consumer_adopt(self, (struct queue_object *)queue, timeout);
    self->opening = 0;
    if (failed < 0)
        return -1;
    events_report((struct queue_object *)queue);
    return 0;
}

static int consumer_traverse(PyObject *object, visitproc visit, void *arg)
{
    struct consumer_object *self = (struct consumer_object *)object;
    Py_VISIT(Py_TYPE(object));
    Py_VISIT(self->queue);
    Py_VISIT(self->on_loss);
    Py_VISIT(self->items);
    Py_VISIT(self->pending);
    return 0;
}

static int consumer_clear(PyObject *object)
{
    struct consumer_object *self = (struct consumer_object *)object;
    Py_CLEAR(self->on_loss);
    Py_CLEAR(self->pending);
    return 0;
}

static void consumer_dealloc(PyObject *object)
{
    struct consumer_object *self = (struct consumer_object *)object;
    PyObject_GC_UnTrack(object);
    (void)consumer_clear(object);
    if (self->role && self->role->references > 1 && role_check(self->role, nullptr) == MPQ_OK) {
        items_inherit_role(self->role);
        reserved_inherit_role(self->role);
        role_leave(self->role);
    }
    role_release(self->role);
    Py_CLEAR(self->queue);
    Py_CLEAR(self->items);
    object_free(object);
}

static PyObject *consumer_owns(PyObject *object, PyObject *item)
{
    const struct consumer_object *self = (struct consumer_object *)object;
    return PyBool_FromLong(PyObject_TypeCheck(item, self->state->item_type) &&
                           ((struct item_object *)item)->role == self->role);
}

static PyMethodDef consumer_methods[] = {
    {"_owns", consumer_owns, METH_O,
     "_owns($self, item, /)\n--\n\nReturn whether this consumer delivered the item."},
    {"reserve", FAST(consumer_reserve),
     "reserve($self, /, timeout=None)\n"
     "--\n\n"
     "Reserve the next ready item.\n\n"
     "The item stays in the queue until it is acked. If the consumer closes or dies first,\n"
     "the item is delivered again. Its checksums are verified before it is returned.\n\n"
     "Args:\n"
     "    timeout: Seconds to wait for an item. None waits forever, and 0 does not wait.\n\n"
     "Returns:\n"
     "    An :class:`Item`, or None if the timeout expired.\n\n"
     "Raises:\n"
     "    Sealed: The queue is sealed or this handle is shut down, and no unacked item remains.\n"
     "        After `shutdown(immediate=True)`, this is raised even if items remain.\n"
     "    Corrupt: Corrupt data was skipped and `on_loss` is not set. Each loss is reported\n"
     "        once. Call again to continue.\n"
     "    UnsettledItem: The call would wait forever, because the consumer's unacked items fill\n"
     "        the queue and no other thread can ack them.\n"
     "    Closed: The consumer is closed.\n\n"
     "Example::\n\n"
     "    with consumer.reserve() as item:\n"
     "        process(item.value)"},
    {"reserve_many", FAST(consumer_reserve_many),
     "reserve_many($self, /, n, *, max_bytes=None, linger=0, timeout=None)\n"
     "--\n\n"
     "Reserve up to `n` items.\n\n"
     "Items that have failed three times are spread over several batches, so a short batch\n"
     "does not mean that the queue is empty.\n\n"
     "Args:\n"
     "    n: The maximum number of items, at least 1.\n"
     "    max_bytes: The maximum total body size in bytes. The first item is returned even\n"
     "        if it is larger.\n"
     "    linger: Seconds to wait for more items after the first. The wait ends early if the\n"
     "        timeout expires or the queue is sealed and has no more items.\n"
     "    timeout: Seconds to wait in total. None waits forever for the first item.\n\n"
     "Returns:\n"
     "    A list of items, which is empty if none arrived before the timeout.\n\n"
     "Raises:\n"
     "    Sealed: See :meth:`reserve`.\n"
     "    Corrupt: See :meth:`reserve`. If items precede the corruption, they are returned\n"
     "        and the next call raises.\n"
     "    Closed: The consumer is closed.\n"
     "    ValueError: `n` or `max_bytes` is less than 1.\n\n"
     "Example::\n\n"
     "    items = consumer.reserve_many(100, linger=0.05)\n"
     "    save([item.value for item in items])\n"
     "    consumer.ack_many(items)"},
    {"_reserve_buffer", consumer_reserve_buffer, METH_VARARGS,
     "_reserve_buffer($self, type, n, max_bytes, linger, timeout, /)\n"
     "--\n\n"
     "Like reserve_many(), but copy the bodies into one buffer."},
    {"_reserve_run", consumer_reserve_run, METH_VARARGS,
     "_reserve_run($self, type, n, length, timeout, /)\n"
     "--\n\n"
     "Reserve up to n adjacent items of `length` bytes. The result is empty on timeout."},
    {"_reserve_range", consumer_reserve_range, METH_VARARGS,
     "_reserve_range($self, first, end, /)\n--\n\nReserve the lowest ready item in a range of seqs "
     "without waiting.\n\n"
     "Returns (item, first, incomplete, isolating). Pass the returned `first` to the next call.\n"
     "If `item` is None, `incomplete` says whether a put in the range is unfinished, and\n"
     "`isolating` says whether isolation is keeping items from being delivered now. Either\n"
     "delivery is paused so that one item can be retried alone, or a ready item was deferred."},
    {"_end_seq", consumer_end_seq, METH_NOARGS,
     "_end_seq($self, /)\n--\n\nReturn the seq that the next put will get."},
    {"_set_unfinished", consumer_set_unfinished, METH_O,
     "_set_unfinished($self, count, /)\n--\n\n"
     "Tell all handles how many acked items are still being processed."},
    {"_set_exempt", consumer_set_exempt, METH_O,
     "_set_exempt($self, count, /)\n--\n\n"
     "Set how many items in flight do not count toward the queue's capacity."},
    {"_acks_wait", consumer_acks_wait, METH_NOARGS,
     "_acks_wait($self, /)\n--\n\nReturn whether every ack currently waits for the disk."},
    {"_at_end", consumer_at_end, METH_NOARGS,
     "_at_end($self, /)\n--\n\n"
     "Return whether the queue is sealed or shut down and every remaining item is in flight."},
    {"_supervise", consumer_supervise, METH_O,
     "_supervise($self, max_attempts, /)\n--\n\n"
     "Deliver without leases, and count an attempt only when Item._count_attempt() is called.\n"
     "`max_attempts` replaces the queue's option for this consumer."},
    {"_keep_order", consumer_keep_order, METH_NOARGS,
     "_keep_order($self, /)\n--\n\n"
     "Disable leases and deliver in sequence order. An item put with a delay can be overtaken."},
    {"take", FAST(consumer_take),
     "take($self, /, timeout=None)\n"
     "--\n\n"
     "Reserve an item and ack it immediately.\n\n"
     "Delivery is at most once, because a crash after this call loses the item. If writing\n"
     "the ack fails or is interrupted, the exception has the item in its `item` attribute.\n\n"
     "Args:\n"
     "    timeout: Seconds to wait for an item. None waits forever, and 0 does not wait.\n\n"
     "Returns:\n"
     "    The acked :class:`Item`, or None if the timeout expired.\n\n"
     "Raises:\n"
     "    CodecError: The item cannot be decoded. It is not acked.\n"
     "    Sealed: See :meth:`reserve`.\n"
     "    Corrupt: See :meth:`reserve`.\n"
     "    StaleItem: The lease expired while the item was being decoded, so the item was not\n"
     "        acked. Increase `lease_timeout`.\n"
     "    FlushFailed: The ack could not be written to disk.\n"
     "    Closed: The consumer is closed."},
    {"peek", consumer_peek, METH_NOARGS,
     "peek($self, /)\n"
     "--\n\n"
     "Return the next ready item without reserving it or counting a delivery.\n\n"
     "Another item can move ahead of it at any time, as when a delay ends. To decide whether\n"
     "to discard an item, reserve it and then ack or release it.\n\n"
     "Returns:\n"
     "    An :class:`Item` that cannot be acked, or None if no item is ready.\n\n"
     "Raises:\n"
     "    Corrupt: Corrupt data precedes the next item. This is raised even if `on_loss` is\n"
     "        set. Call :meth:`reserve` to move past the corruption.\n"
     "    Sealed: See :meth:`reserve`.\n"
     "    Closed: The consumer is closed."},
    {"wait", FAST(consumer_wait),
     "wait($self, /, timeout=None)\n"
     "--\n\n"
     "Wait until :meth:`reserve` has an item to return or corruption to report.\n\n"
     "Nothing is reserved, so another thread may get the item first.\n\n"
     "Args:\n"
     "    timeout: Seconds to wait. None waits forever.\n\n"
     "Returns:\n"
     "    False if the timeout expired, otherwise True.\n\n"
     "Raises:\n"
     "    Sealed: See :meth:`reserve`.\n"
     "    Closed: The consumer is closed."},
    {"ack", FAST(consumer_ack),
     "ack($self, /, item, *, durable=False)\n"
     "--\n\n"
     "Remove a processed item from the queue. See :meth:`Item.ack`.\n\n"
     "Args:\n"
     "    item: An item in flight.\n"
     "    durable: If true, wait until the ack is on disk.\n\n"
     "Raises:\n"
     "    StaleItem: The reservation has ended.\n"
     "    FlushFailed: The ack could not be written to disk.\n"
     "    Closed: The consumer is closed."},
    {"ack_many", FAST(consumer_ack_many),
     "ack_many($self, /, items, *, durable=False)\n"
     "--\n\n"
     "Ack several items. See mpqueue.Consumer.ack_many()."},
    {"_redrive", consumer_redrive, METH_VARARGS,
     "Move one batch of dead letters, from the start of the given tuple, to the given queue.\n"
     "Returns the number moved, which is 0 if the first dead letter was corrupt."},
    {"_redrive_next", consumer_redrive_next, METH_O,
     "Skip a limited number of dead letters below the given seq, as _redrive_skip() does.\n"
     "Then reserve the next one without waiting, or return None."},
    {"_redrive_skip", consumer_redrive_skip, METH_O,
     "Skip a dead letter: keep it reserved until the consumer closes, and count no attempt."},
    {"_report_losses", consumer_report_losses, METH_NOARGS,
     "Log pending events, and pass any unreported losses to on_loss if it is set."},
    {"nack", FAST(consumer_nack),
     "nack($self, /, item, delay=None, *, reason=None)\n--\n\n"
     "Return an item to the queue after a failed attempt. See :meth:`Item.nack`.\n\n"
     "Args:\n"
     "    item: An item in flight.\n"
     "    delay: Seconds before the redelivery. None uses the queue's `backoff` option.\n"
     "    reason: A description of the failure.\n\n"
     "Raises:\n"
     "    StaleItem: The reservation has ended.\n"
     "    Closed: The consumer is closed."},
    {"requeue", consumer_requeue, METH_O,
     "requeue($self, item, /)\n"
     "--\n\n"
     "Move a reserved item to the end of the queue.\n\n"
     "A copy is appended with the durability of a put, and then the original is acked. The\n"
     "copy has a new sequence number but keeps `id`, `enqueued_at`, `headers` and\n"
     "`attempts`. It is accepted even if the queue is sealed or has reached `capacity` or\n"
     "`max_bytes`.\n\n"
     "Args:\n"
     "    item: An item reserved by this consumer.\n\n"
     "Raises:\n"
     "    Full: No segment is available. The item remains reserved.\n"
     "    NoSpace: The disk is full. The item remains reserved.\n"
     "    StaleItem: The reservation has ended.\n"
     "    Closed: The consumer is closed."},
    {"next_delay", consumer_next_delay, METH_NOARGS,
     "next_delay($self, /)\n"
     "--\n\n"
     "Return the time until the next item is ready. A new put can make one ready sooner.\n\n"
     "While items wait for another item to be retried alone (isolation), the result is at most\n"
     "0.1 seconds, because that wait can end at any time.\n\n"
     "Returns:\n"
     "    The time in seconds, 0.0 if :meth:`reserve` has an item or corruption to report\n"
     "    now, or None if no item is ready, delayed or in flight with a lease.\n\n"
     "Raises:\n"
     "    Sealed: See :meth:`reserve`.\n"
     "    Closed: The consumer is closed."},
    {"peek_many", consumer_peek_many, METH_O,
     "peek_many($self, n, /)\n"
     "--\n\n"
     "Return the next ready items without reserving them or counting deliveries.\n\n"
     "Args:\n"
     "    n: The maximum number of items. Values above 65,536 are treated as 65,536.\n\n"
     "Returns:\n"
     "    A list of items in delivery order. They cannot be acked. The list omits corrupt\n"
     "    items. Items that have no attempts left are dead-lettered instead of listed.\n\n"
     "Raises:\n"
     "    Closed: The consumer is closed."},
    {"_discard_until", consumer_discard_until, METH_O,
     "_discard_until($self, seq, /)\n--\n\n"
     "Discard the ready and delayed items below `seq` for purge(), and return their number."},
    {"rewind", consumer_rewind, METH_NOARGS,
     "rewind($self, /)\n"
     "--\n\n"
     "Nack every item in flight and make it ready immediately.\n\n"
     "Items of a batch that another call is still collecting are not affected.\n\n"
     "After 1,000 attempts, an item waits for the backoff instead, so that a loop\n"
     "that rewinds after every error can reach the other items.\n\n"
     "Settling a rewound :class:`Item` afterward raises :exc:`StaleItem`.\n\n"
     "Returns:\n"
     "    A tuple of the number of items and their stored size in bytes.\n\n"
     "Raises:\n"
     "    Closed: The consumer is closed."},
    {"checkpoint", consumer_checkpoint, METH_NOARGS,
     "checkpoint($self, /)\n"
     "--\n\n"
     "Write all items and acks to disk, and reclaim the segments that are no longer needed.\n\n"
     "Raises:\n"
     "    FlushFailed: Writing to disk failed.\n"
     "    Poisoned: An earlier flush failed.\n"
     "    Closed: The consumer is closed."},
    {"fileno", consumer_fileno, METH_NOARGS,
     "fileno($self, /)\n"
     "--\n\n"
     "Return a file descriptor that an event loop can poll for items.\n\n"
     "The descriptor is readable whenever `reserve(0)` might return an item or raise, and is\n"
     "reset when a reserve finds nothing. Spurious wakeups are possible. Do not read or\n"
     "close the descriptor. After :meth:`close` it stays readable until the consumer is\n"
     "garbage-collected.\n\n"
     "The first call starts a background thread that runs until :meth:`close`. A forked\n"
     "child does not inherit the thread.\n\n"
     "Raises:\n"
     "    Closed: The consumer is closed.\n"
     "    OSError: The descriptor or the thread could not be created."},
    {"close", consumer_close, METH_NOARGS,
     "close($self, /)\n"
     "--\n\n"
     "Persist acks and release the consumer role.\n\n"
     "Items in flight are delivered again to the next consumer. A delivery does not count as an\n"
     "attempt unless processing has started; see :class:`Item`. Closing twice has no effect.\n\n"
     "Raises:\n"
     "    FlushFailed: The acks could not be written to disk. The consumer is still closed.\n"
     "    Poisoned: A background flush of the acks failed. The consumer is still closed."},
    {"__class_getitem__", Py_GenericAlias, METH_O | METH_CLASS, "Consumer[T], for type checkers."},
    {},
};

static PyMemberDef consumer_members[] = {
    {"queue", Py_T_OBJECT_EX, offsetof(struct consumer_object, queue), Py_READONLY,
     "The queue that this consumer reads from."},
    {"views", Py_T_BOOL, offsetof(struct consumer_object, views), Py_READONLY,
     "Whether `item.body` is a read-only memoryview of the segment file instead of a copy."},
    {},
};

static PyGetSetDef consumer_attributes[] = {
    {"closed", consumer_get_closed, nullptr, "Whether this consumer or its queue has been closed.",
     nullptr},
    {"on_loss", consumer_get_on_loss, consumer_set_on_loss,
     "A function to call with each `Corrupt` error, or None to raise these errors.", nullptr},
    {},
};

static PyType_Slot consumer_slots[] = {
    {Py_tp_doc, "Native base of mpqueue.Consumer."},
    {Py_tp_new, consumer_new},
    {Py_tp_init, consumer_init},
    {Py_tp_dealloc, consumer_dealloc},
    {Py_tp_traverse, consumer_traverse},
    {Py_tp_clear, consumer_clear},
    {Py_tp_methods, consumer_methods},
    {Py_tp_members, consumer_members},
    {Py_tp_getset, consumer_attributes},
    {},
};

PyType_Spec consumer_spec = {
    .name = "mpqueue._native.Consumer",
    .basicsize = sizeof(struct consumer_object),
    .flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_BASETYPE | Py_TPFLAGS_HAVE_GC,
    .slots = consumer_slots,
};
