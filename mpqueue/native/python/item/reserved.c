/* reserved.c - The Reserved type: a batch of deliveries without an Item object for each.
 *
 * A batch is either a buffer or a run. A buffer holds copies of the bodies and an entry per
 * item. A run refers to adjacent frames in a segment, which have consecutive sequence numbers
 * and tokens.
 *
 * I1. Items that are still in flight when the batch is deallocated return to the queue, with a
 *     warning. That counts as an attempt, except during an orderly shutdown.
 * I2. Only the creating thread can access a buffer until reserved_end is called. */
#include "python/item/reserved.h"

#include "python/support/error.h"
#include "python/handle/role.h"
#include "python/checks/block_events.h"
#include "python/checks/interrupts.h"
#include "python/checks/shutdown.h"
#include "python/checks/block_entry.h"
#include "python/item/body.h"
#include "python/item/exit.h"
#include "python/item/lease.h"
#include "python/item/nack.h"
#include "python/item/positions.h"

#define CHUNK 256u /* maximum number of items per core call */

static uint64_t seq_of(const struct reserved_object *self, size_t index)
{
    return self->entries ? self->entries[index].seq : self->seq + index;
}

static uint64_t token_of(const struct reserved_object *self, size_t index)
{
    return self->entries ? self->entries[index].token : self->token + index;
}

/* ---- construction ---------------------------------------------------------------------------- */

struct reserved_object *reserved_new(struct consumer_object *consumer, PyObject *type)
{
    if (!PyType_IsSubtype((PyTypeObject *)type, consumer->state->reserved_type)) {
        PyErr_SetString(PyExc_TypeError, "type must be a subclass of Reserved");
        return nullptr;
    }
    allocfunc allocate = (allocfunc)PyType_GetSlot((PyTypeObject *)type, Py_tp_alloc);
    struct reserved_object *self = (struct reserved_object *)allocate((PyTypeObject *)type, 0);
    if (self) {
        self->role = consumer->role;
        self->role->references++;
        self->signals = atomic_load(&signals_handled);
        self->entered.puts = puts_started;
        self->entered.interrupts = interrupts_count();
        self->link = &self->role->handle->batches;
        if ((self->next = *self->link))
            self->next->link = &self->next;
        *self->link = self;
    }
    return self;
}

static int entries_grow(struct reserved_object *self, size_t count)
{
    if (count <= self->capacity)
        return 0;
    const size_t capacity = count < 2 * self->capacity ? 2 * self->capacity : count;
    struct reserved_entry *entries = PyMem_Realloc(self->entries, capacity * sizeof *entries);
    if (!entries)
        return FAIL_NO_MEMORY();
    self->entries = entries;
    self->capacity = capacity;
    return 0;
}

int reserved_begin(struct reserved_object *self, size_t bytes)
{
    self->data = PyByteArray_FromStringAndSize(nullptr, (Py_ssize_t)bytes);
    return self->data ? entries_grow(self, 1) : -1;
}

struct mpq_buffer reserved_buffer(struct reserved_object *self)
{
    return (struct mpq_buffer){
        .data = (uint8_t *)PyByteArray_AsString(self->data) + self->used,
        .bytes = (size_t)PyByteArray_Size(self->data) - self->used,
    };
}

/* Appends an item's body to the batch's buffer. Returns 1 on success, 0 if another thread resolved
 * the item during the copy, or -1 on error. */
static int body_add(struct reserved_object *self, const struct mpq_item *item)
{
    uint8_t *to = reserved_buffer(self).data;
    /* An item without a segment was already copied into the buffer by the core. If the item has
     * metadata, the core copied that in front of the body. Move the body over the metadata, so that
     * it starts where the previous body ends. */
    if (LIKELY(!item->segment)) {
        if (item->body != to)
            memmove(to, item->body, item->length);
        return 1;
    }
    const size_t needed = self->used + item->length, size = (size_t)PyByteArray_Size(self->data);
    if (needed > size) {
        if (PyByteArray_Resize(self->data, (Py_ssize_t)(needed < 2 * size ? 2 * size : needed)) < 0)
            return -1;
        to = reserved_buffer(self).data;
    }
    /* body_copy_out() may release the GIL. That is safe because the batch has not been returned to
     * Python yet, so no other thread can access its buffer. */
    if (body_copy_out(to, item->body, item->length) < 0)
        return -1;
    if (item_intact(self->role, item, 1))
        return 1;
    return PyErr_Occurred() ? -1 : 0;
}

int reserved_add(struct reserved_object *self, struct mpq_item *items, uint32_t taken)
{
    int result = entries_grow(self, self->count + taken);
    for (uint32_t i = 0; i < taken; i++) {
        const int added = result < 0 ? -1 : body_add(self, &items[i]);
        mpq_segment_release(items[i].segment);
        if (LIKELY(added > 0)) {
            self->used += items[i].length;
            self->entries[self->count++] = (struct reserved_entry){
                .seq = items[i].seq, .token = items[i].token, .end = self->used};
        } else if (added < 0) {
            /* Count an attempt only for the item that could not be copied. */
            if (role_check(self->role, nullptr) == MPQ_OK)
                (void)!(result < 0 ? mpq_unreserve : mpq_nack)(self->role->consumer, items[i].seq,
                                                               items[i].token, nullptr);
            result = -1;
        }
    }
    return result;
}

size_t reserved_end(struct reserved_object *self)
{
    (void)PyByteArray_Resize(self->data, (Py_ssize_t)self->used); /* shrinking cannot fail */
    return self->used;
}

/* ---- settling -------------------------------------------------------------------------------- */

enum outcome {
    OUTCOME_ACK = -1,
    OUTCOME_NACK = MPQ_CAUSE_ITEM, /* The application nacked these items. */
    OUTCOME_ABANDON = MPQ_CAUSE_UNKNOWN, /* The batch failed, but no single item is to blame. */
    OUTCOME_RELEASE = MPQ_CAUSE_NONE
};
/* Values of the per-item flags in reserved_object.done. DONE means that an ack or nack call
 * selected the item, and ACKED means that an ack also succeeded. */
enum { DONE = 1, ACKED = 3 };

struct settling {
    enum outcome outcome;
    mpq_status status; /* the first error, or MPQ_OK */
    struct mpq_error error;
    uint32_t count;
    uint64_t seqs[CHUNK], tokens[CHUNK];
    size_t indexes[CHUNK]; /* indexes of the items within the batch */
    /* The seq of the last item that could not be settled because its lease had expired, or 0. */
    uint64_t lost_seq;
};

static bool is_lost(const struct reserved_object *self, size_t index)
{
    return !self->settled && role_check(self->role, nullptr) != MPQ_CLOSED &&
           mpq_lease_is_lost(self->role->consumer, seq_of(self, index), token_of(self, index));
}

static void settle_gathered(struct reserved_object *self, struct settling *settling)
{
    struct mpq_consumer *consumer = self->role->consumer;
    struct mpq_error error;
    bool stale[CHUNK];
    const bool ack = settling->outcome == OUTCOME_ACK;
    const mpq_status all = ack ? mpq_ack_many(consumer, settling->seqs, settling->tokens,
                                              settling->count, stale, &error)
                               : MPQ_OK;
    for (uint32_t i = 0; i < settling->count && (!ack || all != MPQ_OK || self->done); i++) {
        mpq_status status = all == MPQ_STALE && !stale[i] ? MPQ_OK : all;
        if (!ack)
            status = mpq_abandon(consumer, settling->seqs[i], settling->tokens[i],
                                 (enum mpq_nack_cause)settling->outcome, &error);
        else if (self->done && (status == MPQ_OK || status == MPQ_STALE))
            self->done[settling->indexes[i]] |= stale[i] ? DONE : ACKED;
        if (status == MPQ_STALE && is_lost(self, settling->indexes[i])) {
            settling->lost_seq = settling->seqs[i];
        } else if (status != MPQ_OK && settling->status == MPQ_OK) {
            settling->status = status;
            settling->error = error;
        }
    }
    settling->count = 0;
}

static void settle_add(struct reserved_object *self, struct settling *settling, size_t index)
{
    if (UNLIKELY(self->role->auto_closed)) { /* Every delivery has already ended. */
        const uint64_t seq = seq_of(self, index);
        if (settling->outcome == OUTCOME_ACK &&
            mpq_delivery_is_acked(self->role->consumer, seq, token_of(self, index)))
            return;
        if (is_lost(self, index))
            settling->lost_seq = seq;
        else
            settling->status = role_check(self->role, &settling->error);
        return;
    }
    settling->indexes[settling->count] = index;
    settling->seqs[settling->count] = seq_of(self, index);
    settling->tokens[settling->count] = token_of(self, index);
    if (++settling->count == CHUNK)
        settle_gathered(self, settling);
}

/* Passes every item that has not been acked or nacked individually to settle_add(). The caller must
 * then call settle_gathered() and flag the batch as settled. */
static void settle_all(struct reserved_object *self, struct settling *settling)
{
    if (!self->settled)
        for (size_t i = 0; i < self->count; i++)
            if (!self->done || !self->done[i])
                settle_add(self, settling, i);
}

/* Dead-letters the nacked items that have no attempts left. If `positions` is NULL, checks the
 * first `count` items of the batch. */
static void dead_letter_exhausted(struct reserved_object *self, const Py_ssize_t *positions,
                                  size_t count)
{
    if (role_check(self->role, nullptr) != MPQ_OK || !mpq_records_failures(self->role->consumer))
        return;
    PyThreadState *thread = PyEval_SaveThread();
    for (size_t i = 0; i < count; i++)
        mpq_dead_letter_if_exhausted(self->role->consumer,
                                     seq_of(self, positions ? (size_t)positions[i] : i), nullptr);
    PyEval_RestoreThread(thread);
}

static int done_allocate(struct reserved_object *self)
{
    if (self->done || (self->done = PyMem_Calloc(self->count, 1)))
        return 0;
    return FAIL_NO_MEMORY();
}

/* Counts the items in flight. If `any` is true, counting stops at the first one. */
static size_t count_in_flight(const struct reserved_object *self, bool any)
{
    size_t held = 0;
    if (self->settled || role_check(self->role, nullptr) != MPQ_OK)
        return 0;
    for (size_t i = 0; i < self->count && !(any && held); i++)
        if (!self->done || !self->done[i])
            held += mpq_is_in_flight(self->role->consumer, seq_of(self, i), token_of(self, i));
    return held;
}

/* Returns true if the batch has items but none is in flight any more, so that entering or nacking
 * the batch must raise. A batch in which a lease has expired is not stale: even correct code can be
 * too slow for a lease, so settling such a batch only logs a warning. */
static bool is_stale(const struct reserved_object *self)
{
    if (self->count == 0 || count_in_flight(self, true))
        return false;
    for (size_t i = 0; i < self->count; i++)
        if (is_lost(self, i))
            return false;
    return true;
}

/* If the batch can no longer be settled (see is_stale()), raises StaleItem and returns true. The
 * exception is ConsumerGone instead if the consumer is closed. */
static bool refuse_settled(const struct reserved_object *self, const char *action)
{
    if (!is_stale(self))
        return false;
    struct mpq_error error = {.pid = -1};
    (void)snprintf(
        error.message, sizeof error.message,
        "%s: cannot %s a batch whose %zu items are already settled; settle each batch once",
        mpq_path(self->role->handle->queue), action, self->count);
    const mpq_status status = role_check(self->role, &error);
    error_raise_item(self->role->state, status == MPQ_OK ? MPQ_STALE : status, &error);
    return true;
}

static int settle(struct reserved_object *self, PyObject *which, enum outcome outcome, bool durable)
{
    struct settling settling = {.outcome = outcome, .status = MPQ_OK, .count = 0};
    const bool whole = !which || which == Py_None;
    Py_ssize_t count = 0, *positions = whole ? nullptr : positions_of(self->count, which, &count);
    if (!whole && (!positions || done_allocate(self) < 0)) {
        self->rejected |= outcome != OUTCOME_ACK;
        PyMem_Free(positions);
        return -1;
    }
    /* Check that the consumer is open only now, because parsing positions can run Python code that
     * closes it. */
    struct mpq_error error;
    mpq_status status = role_check(self->role, &error);
    if (status == MPQ_CLOSED) {
        PyMem_Free(positions);
        if (outcome == OUTCOME_ACK && !self->settled)
            role_report_closed(self->role);
        error_raise_item(self->role->state, status, &error);
        return -1;
    }
    if (whole && outcome == OUTCOME_NACK && self->settled && refuse_settled(self, "nack"))
        return -1;
    /* A nack of several items does not say which of them failed, so record a shared failure. */
    if (outcome == OUTCOME_NACK && (whole ? count_in_flight(self, false) : (size_t)count) > 1)
        settling.outcome = OUTCOME_ABANDON;
    if (whole)
        settle_all(self, &settling);
    for (Py_ssize_t i = 0; i < count; i++) {
        /* Do not repeat an ack, because the core may reject the second ack as stale. */
        if (outcome != OUTCOME_ACK || self->done[positions[i]] != ACKED)
            settle_add(self, &settling, (size_t)positions[i]);
        self->done[positions[i]] |= DONE;
    }
    if (settling.count)
        settle_gathered(self, &settling);
    self->settled |= whole;
    if (outcome == OUTCOME_NACK && !whole && count == 0)
        self->rest_is_empty |= PySlice_Check(which) || PyRange_Check(which);
    if (outcome == OUTCOME_NACK)
        dead_letter_exhausted(self, positions, whole ? self->count : (size_t)count);
    PyMem_Free(positions);
    if (outcome == OUTCOME_ACK && !self->role->auto_closed && role_sync(self->role, durable) < 0)
        return -1;
    if (settling.lost_seq != 0)
        item_report(self->role, "report_lost_lease", settling.lost_seq);
    if (settling.status == MPQ_OK)
        return 0;
    error_raise_item(self->role->state, settling.status, &settling.error);
    return -1;
}

static void nack_remaining(struct reserved_object *self, enum outcome outcome)
{
    struct settling settling = {.outcome = outcome, .status = MPQ_OK, .count = 0};
    if (role_check(self->role, nullptr) == MPQ_OK) {
        settle_all(self, &settling);
        if (settling.count)
            settle_gathered(self, &settling);
    }
    self->settled = 1;
}

void reserved_unreserve(struct reserved_object *self)
{
    nack_remaining(self, OUTCOME_RELEASE);
}

/* Releases the unsettled items to the queue just before the consumer closes. Unlike
 * reserved_unreserve(), this function leaves `settled` unset, so that a `with` block that is still
 * running raises ConsumerGone at its end instead of appearing to ack the batch. */
static void release_remaining(struct reserved_object *self)
{
    reserved_unreserve(self);
    self->settled = 0;
}

void reserved_refund(struct handle *handle, bool shutdown, bool failed)
{
    for (struct reserved_object *batch = handle->batches; batch; batch = batch->next) {
        if (count_in_flight(batch, true) == 0)
            continue;
        if (shutdown)
            release_remaining(batch);
        else if (failed)
            mpq_consumer_set_failed(batch->role->consumer);
    }
}

static bool reserved_needs_role(const struct reserved_object *self)
{
    const bool all_done = self->count == 0 || (self->done && !memchr(self->done, 0, self->count));
    return !self->settled && (self->blocks || (!all_done && count_in_flight(self, true)));
}

void reserved_inherit_role(struct role *role)
{
    for (struct reserved_object *batch = role->handle->batches; batch; batch = batch->next)
        if (batch->role == role && (batch->uses_role = reserved_needs_role(batch)))
            role->users++;
}

static void reserved_dealloc(PyObject *object)
{
    struct reserved_object *self = (struct reserved_object *)object;
    if (self->link && (*self->link = self->next))
        self->next->link = self->link;
    const size_t dropped = count_in_flight(self, false);
    if (dropped) {
        PyObject *raised = PyErr_GetRaisedException();
        nack_remaining(self, is_shutdown(raised) ? OUTCOME_RELEASE : OUTCOME_ABANDON);
        if (PyErr_WarnFormat(PyExc_RuntimeWarning, 1,
                             "%zu reserved items of %s were dropped without ack or nack and will "
                             "be delivered again; use a `with` block, or call ack() or nack()",
                             dropped, mpq_path(self->role->handle->queue)) < 0)
            error_report((PyObject *)Py_TYPE(object));
        PyErr_SetRaisedException(raised);
    }
    PyMem_Free(self->entries);
    PyMem_Free(self->done);
    Py_XDECREF(self->data);
    if (self->uses_role)
        role_leave(self->role);
    role_release(self->role);
    object_free(object);
}

/* ---- methods --------------------------------------------------------------------------------- */

static PyObject *reserved_ack(PyObject *object, PyObject *args, PyObject *kwargs)
{
    static char *names[] = {"positions", "durable", nullptr};
    PyObject *which = nullptr;
    int durable = 0;
    if (positions_lack_keyword("ack", args) ||
        !PyArg_ParseTupleAndKeywords(args, kwargs, "|$Op:ack", names, &which, &durable))
        return nullptr;
    if (which == Py_None)
        return PyErr_Format(
            PyExc_TypeError,
            "ack() expected positions, not None; omit the argument to ack all items");
    if (settle((struct reserved_object *)object, which == Py_Ellipsis ? nullptr : which,
               OUTCOME_ACK, durable != 0) < 0)
        return nullptr;
    Py_RETURN_NONE;
}

static PyObject *reserved_nack(PyObject *object, PyObject *args, PyObject *kwargs)
{
    static char *names[] = {"positions", nullptr};
    struct reserved_object *self = (struct reserved_object *)object;
    PyObject *which = nullptr;
    if (positions_lack_keyword("nack", args) ||
        !PyArg_ParseTupleAndKeywords(args, kwargs, "|$O:nack", names, &which)) {
        self->rejected = 1;
        return nullptr;
    }
    if (settle(self, which, OUTCOME_NACK, false) < 0)
        return nullptr;
    Py_RETURN_NONE;
}

static PyObject *settle_on_exit(PyObject *object, PyObject *args);

static PyObject *reserved_enter(PyObject *object, PyObject *Py_UNUSED(ignored))
{
    struct reserved_object *self = (struct reserved_object *)object;
    if (!self->settled)
        role_report_closed(self->role);
    if (is_stale(self) &&
        block_throttle_retry(self->role, seq_of(self, 0), false, &self->refusals) < 0)
        return nullptr;
    if (refuse_settled(self, "enter"))
        return nullptr;
    /* Read the event counters before calling block_entry_check(). That function may find a database
     * transaction that must be committed before the ack, and counts it in `puts_started`. At its
     * end, the block looks for such a transaction only if `puts_started` has grown since this
     * read. */
    const struct block_events events = block_events(self->role->state);
    if (block_entry_check(self->role->state) < 0)
        return block_fail(object, settle_on_exit);
    if (self->blocks++ == 0)
        self->entered = events;
    return Py_NewRef(object);
}

/* Returns true if the batch has an unsettled item that the application's loop did not reach.
 *
 * If `break` or `return` ends the loop at the batch's last item, that item may not have been
 * processed, so it counts as not reached. The exception is an application that nacks the
 * unprocessed rest of the batch, where that rest is empty. For example, on a batch of three items,
 * nack(positions=slice(3, None)) shows that all three were processed. */
static bool has_unread_item(const struct reserved_object *self)
{
    size_t first = self->iterated ? self->reached : self->count;
    if (self->left_at)
        first = self->left_at - (self->left_at == self->count && !self->rest_is_empty);
    for (size_t i = first; i < self->count; i++)
        if (!self->done || !self->done[i])
            return true;
    return false;
}

static void raise_unread(const struct reserved_object *self)
{
    PyObject *module = PyImport_ImportModule("mpqueue.exceptions");
    PyObject *kind = module ? PyObject_GetAttrString(module, "UnsettledItem") : nullptr;
    if (kind)
        PyErr_Format(kind,
                     "%s: the loop over a batch ended after %zu of its %zu items, so the `with` "
                     "block returned the unsettled items to the queue instead of acking them. "
                     "Before leaving the loop, call batch.nack(positions=slice(n, None)) for the "
                     "unprocessed items, or batch.ack() if all are finished",
                     mpq_path(self->role->handle->queue),
                     self->left_at ? self->left_at - 1 : self->reached, self->count);
    Py_XDECREF(module);
    Py_XDECREF(kind);
}

static PyObject *settle_on_exit(PyObject *object, PyObject *args)
{
    struct reserved_object *self = (struct reserved_object *)object;
    if (PyTuple_Size(args) > 0 && PyTuple_GetItem(args, 0) != Py_None) {
        PyObject *value = PyTuple_Size(args) > 1 ? PyTuple_GetItem(args, 1) : nullptr;
        const bool repeated =
            !self->settled && self->count && is_repeated_exit(self->role, seq_of(self, 0), value);
        if (!self->settled) {
            exit_report(self->role, value);
            role_report_closed(self->role);
        }
        const bool failed = repeated || !is_shutdown_since(value, self->signals);
        PyObject *text =
            failed ? failure_text(self->role, PyTuple_GetItem(args, 0), value) : nullptr;
        /* failure_text() runs Python code, during which the consumer can begin to close. */
        const bool records = text && !self->settled && role_check(self->role, nullptr) == MPQ_OK;
        for (size_t i = 0; records && i < self->count; i++)
            if (!self->done || !self->done[i])
                (void)!mpq_record_failure(self->role->consumer, seq_of(self, i), token_of(self, i),
                                          PyBytes_AsString(text), (size_t)PyBytes_Size(text),
                                          nullptr);
        Py_XDECREF(text);
        nack_remaining(self, failed ? OUTCOME_ABANDON : OUTCOME_RELEASE);
        if (failed)
            dead_letter_exhausted(self, nullptr, self->count);
        Py_RETURN_FALSE;
    }
    if (self->blocks != 0) /* Only the outermost block acks. */
        Py_RETURN_FALSE;
    const int unfinished =
        self->settled ? 0 : block_is_unfinished(self->role->state, self->entered, self->signals);
    if (unfinished < 0)
        return block_fail(object, settle_on_exit);
    if (unfinished) {
        nack_remaining(self, unfinished == BLOCK_CANCELED ? OUTCOME_ABANDON : OUTCOME_RELEASE);
        Py_RETURN_FALSE;
    }
    if (!self->settled && !self->rejected && has_unread_item(self)) {
        raise_unread(self);
        return block_fail(object, settle_on_exit);
    }
    if (!self->settled &&
        settle(self, nullptr, self->rejected ? OUTCOME_NACK : OUTCOME_ACK, false) < 0)
        return nullptr;
    Py_RETURN_FALSE;
}

static PyObject *reserved_exit(PyObject *object, PyObject *args)
{
    struct reserved_object *self = (struct reserved_object *)object;
    /* `blocks` may already be 0, because ExitStack.push() causes a call to __exit__() without a
     * call to __enter__(). */
    self->blocks -= self->blocks != 0;
    return block_exit(object, args, self->entered.exception, settle_on_exit);
}

static PyObject *reserved_reduce(PyObject *Py_UNUSED(object), PyObject *Py_UNUSED(ignored))
{
    return PyErr_Format(PyExc_TypeError,
                        "cannot pickle reserved items; send their bodies instead, and "
                        "ack them in the process that reserved them");
}

static Py_ssize_t reserved_length(PyObject *object)
{
    return (Py_ssize_t)((struct reserved_object *)object)->count;
}

static PyObject *reserved_iter(PyObject *object)
{
    struct reserved_object *self = (struct reserved_object *)object;
    self->iterated = 1;
    return PyObject_CallFunction((PyObject *)self->role->state->batch_loop_type, "ON", object,
                                 PySeqIter_New(object));
}

static PyObject *reserved_item(PyObject *object, Py_ssize_t index)
{
    struct reserved_object *self = (struct reserved_object *)object;
    if (index < 0 || (size_t)index >= self->count)
        return PyErr_Format(PyExc_IndexError,
                            "position %zd is out of range for a batch of %zu items", index,
                            self->count);
    self->reached += (size_t)index == self->reached;
    Py_buffer view; /* prevents another thread from resizing the buffer during the copy */
    if (PyObject_GetBuffer(self->data, &view, PyBUF_SIMPLE) < 0)
        return nullptr;
    size_t from = (size_t)index * self->stride, length = self->length;
    if (self->entries) {
        from = index ? self->entries[index - 1].end : 0;
        length = self->entries[index].end - from;
    }
    /* The application may have shrunk the bytearray, which it can reach as batch.data.obj. */
    PyObject *body =
        self->entries && (size_t)view.len < self->used
            ? PyErr_Format(PyExc_BufferError,
                           "the buffer of this batch was truncated; do not resize batch.data.obj")
            : PyBytes_FromStringAndSize((const char *)view.buf + from, (Py_ssize_t)length);
    PyBuffer_Release(&view);
    return body;
}

/* ---- attributes ------------------------------------------------------------------------------ */

/* Returns the offsets of the batch's bodies if `offsets` is true, and otherwise the sequence
 * numbers of its items. The result is a read-only memoryview of 64-bit integers. */
static PyObject *numbers_new(const struct reserved_object *self, bool offsets)
{
    const size_t more = offsets ? 1 : 0; /* the offsets are 0 followed by the end of each body */
    PyObject *bytes = PyBytes_FromStringAndSize(nullptr, (Py_ssize_t)((self->count + more) * 8));
    if (!bytes)
        return nullptr;
    uint64_t *numbers = (uint64_t *)(void *)PyBytes_AsString(bytes);
    if (offsets)
        numbers[0] = 0;
    for (size_t i = 0; i < self->count; i++)
        numbers[i + more] = offsets ? self->entries[i].end : self->entries[i].seq;
    PyObject *memory = PyMemoryView_FromObject(bytes);
    Py_DECREF(bytes);
    PyObject *cast =
        memory ? PyObject_CallMethod(memory, "cast", "s", offsets ? "q" : "Q") : nullptr;
    Py_XDECREF(memory);
    return cast;
}

static PyObject *reserved_get_seqs(PyObject *object, void *Py_UNUSED(closure))
{
    struct reserved_object *self = (struct reserved_object *)object;
    if (self->entries)
        return numbers_new(self, false);
    return range_new(self->seq, self->count);
}

static PyObject *reserved_get_offsets(PyObject *object, void *Py_UNUSED(closure))
{
    const struct reserved_object *self = (struct reserved_object *)object;
    if (self->entries)
        return numbers_new(self, true);
    return PyErr_Format(PyExc_AttributeError,
                        "a ReservedArray has no offsets; index its `array` instead");
}

static PyObject *reserved_get_settled(PyObject *object, void *Py_UNUSED(closure))
{
    return PyBool_FromLong(count_in_flight((struct reserved_object *)object, true) == 0);
}

/* ---- type ------------------------------------------------------------------------------------ */

SETTLING_KEYWORDS(reserved, reserved_ack)
SETTLING_KEYWORDS(reserved, reserved_nack)
SETTLING_METHOD(reserved, reserved_exit)

static PyMethodDef reserved_methods[] = {
    {"ack", (PyCFunction)(void (*)(void))reserved_ack_settling, METH_VARARGS | METH_KEYWORDS,
     "ack($self, /, *, positions=..., durable=False)\n"
     "--\n\n"
     "Acknowledge items as processed and remove them from the queue.\n\n"
     "Args:\n"
     "    positions: A position in the batch, a slice, or an iterable of positions. Positions\n"
     "        start at 0. Omit it to select all items that have not been acked or nacked.\n"
     "    durable: If true, wait until the acks are on disk. See :meth:`Item.ack`.\n\n"
     "Raises:\n"
     "    IndexError: A position is out of range. Nothing is acked.\n"
     "    StaleItem: A reservation has ended. The other items are still acked."},
    {"nack", (PyCFunction)(void (*)(void))reserved_nack_settling, METH_VARARGS | METH_KEYWORDS,
     "nack($self, /, *, positions=None)\n"
     "--\n\n"
     "Return items to the queue after a failed attempt.\n\n"
     "Each item is delivered again after the queue's `backoff`. If the arguments are invalid,\n"
     "an enclosing `with` block nacks the remaining items instead of acking them.\n\n"
     "If one call nacks several items, any of them may have caused the failure. Those that\n"
     "reach `max_attempts` are therefore retried alone before they become dead letters.\n\n"
     "Args:\n"
     "    positions: A position in the batch, a slice, or an iterable of positions. None selects\n"
     "        all items that have not been acked or nacked.\n\n"
     "Raises:\n"
     "    IndexError: A position is out of range.\n"
     "    StaleItem: A reservation has ended. The other items are still nacked."},
    {"__enter__", reserved_enter, METH_NOARGS, nullptr},
    {"__exit__", reserved_exit_settling, METH_VARARGS, nullptr},
    {"__reduce__", reserved_reduce, METH_NOARGS, nullptr},
    {},
};

static PyMemberDef reserved_members[] = {
    {"_data", Py_T_OBJECT_EX, offsetof(struct reserved_object, data), Py_READONLY,
     "The concatenated bodies from _reserve_buffer(), or the frames from _reserve_run()."},
    {"_left_at", Py_T_ULONG, offsetof(struct reserved_object, left_at), 0,
     "How many items the last loop received before a `break` or `return`, or 0 if it finished."},
    {"_stride", Py_T_ULONGLONG, offsetof(struct reserved_object, stride), Py_READONLY,
     "The distance in bytes between the starts of consecutive bodies from _reserve_run()."},
    {},
};

static PyGetSetDef reserved_attributes[] = {
    {"seqs", reserved_get_seqs, nullptr, "The sequence numbers of the items, in batch order.",
     nullptr},
    {"_offsets", reserved_get_offsets, nullptr,
     "The start of each body in a buffer, followed by the end of the last one.", nullptr},
    {"settled", reserved_get_settled, nullptr, "Whether none of the items is still in flight.",
     nullptr},
    {},
};

static PyType_Slot reserved_slots[] = {
    {Py_tp_doc, "Native base of mpqueue.ReservedBatch and mpqueue.ReservedArray."},
    {Py_tp_dealloc, reserved_dealloc},
    {Py_tp_methods, reserved_methods},
    {Py_tp_members, reserved_members},
    {Py_tp_getset, reserved_attributes},
    {Py_tp_iter, reserved_iter},
    {Py_sq_length, reserved_length},
    {Py_sq_item, reserved_item},
    {},
};

PyType_Spec reserved_spec = {
    .name = "mpqueue._native.Reserved",
    .basicsize = sizeof(struct reserved_object),
    .flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_BASETYPE | Py_TPFLAGS_DISALLOW_INSTANTIATION,
    .slots = reserved_slots,
};
