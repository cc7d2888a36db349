/* reserve_many.c - Consumer.reserve_many() and _reserve_buffer().
 *
 * Both methods reserve items in chunks until they reach their limit or the linger time ends. The
 * linger time is how long a call waits for more items after it has the first one.
 *
 * I1. An item that was reserved but cannot be returned to the caller goes back to the queue.
 * I2. The leases of the items collected so far do not expire while a call lingers, so a batch never
 *     contains an item twice. */
#include "python/consumer/reserve_many.h"

#include "python/support/arguments.h"
#include "python/support/error.h"
#include "python/support/state.h"
#include "python/handle/objects.h"
#include "python/handle/handle.h"
#include "python/handle/role.h"
#include "python/item/item.h"
#include "python/item/lease.h"
#include "python/item/reserved.h"
#include "python/consumer/loss.h"
#include "python/consumer/reserve.h"

#define CHUNK 256u /* maximum number of items per core call */

struct collector {
    PyObject *list; /* the Items collected so far, or NULL if there are none */
    struct reserved_object *batch; /* if not NULL, items go into this batch instead of `list` */
    uint64_t wanted, got;
    uint64_t prefetched; /* how many of the collected items are flagged as prefetched */
    uint64_t bytes, bytes_max; /* a bytes_max of 0 means no limit */
};

/* Appends items to *list, creating it if it is NULL. Steals the references. */
static int list_extend(PyObject **list, PyObject **items, uint32_t count)
{
    PyObject *more = PyList_New(count);
    for (uint32_t i = 0; i < count; i++) {
        if (LIKELY(more)) {
            (void)PyList_SetItem(more, i, items[i]);
        } else {
            item_unreserve((struct item_object *)items[i]);
            Py_DECREF(items[i]);
        }
    }
    if (!more)
        return -1;
    if (!*list) {
        *list = more;
        return 0;
    }
    const int result = PyList_SetSlice(*list, PY_SSIZE_T_MAX, PY_SSIZE_T_MAX, more);
    for (uint32_t i = 0; result < 0 && i < count; i++)
        item_unreserve((struct item_object *)items[i]);
    Py_DECREF(more);
    return result;
}

static int collector_add(struct consumer_object *self, struct collector *collector,
                         struct mpq_item *items, uint32_t taken)
{
    if (collector->batch) {
        const int added = reserved_add(collector->batch, items, taken);
        collector->got = collector->batch->count;
        collector->bytes = collector->batch->used;
        return added;
    }
    PyObject *wrapped[CHUNK];
    uint32_t count = 0;
    bool failed = false;
    for (uint32_t i = 0; i < taken; i++) {
        if (UNLIKELY(failed)) { /* return the remaining items to the queue */
            (void)!mpq_unreserve(self->role->consumer, items[i].seq, items[i].token, nullptr);
            mpq_segment_release(items[i].segment);
        } else if (LIKELY(wrapped[count] = item_wrap(self, &items[i], nullptr, false))) {
            collector->bytes += items[i].length;
            count++;
        } else {
            failed = PyErr_Occurred() != nullptr;
        }
    }
    collector->got += count;
    return list_extend(&collector->list, wrapped, count) < 0 || failed ? -1 : 0;
}

/* Returns true if the call should stop waiting for more items, because it has at least one item and
 * the queue is sealed or shut down with nothing left to deliver. */
static bool collector_complete(struct consumer_object *self, const struct collector *collector)
{
    bool at_end = false;
    return collector->got &&
           mpq_consumer_at_end(self->role->consumer, &at_end, nullptr) == MPQ_OK && at_end;
}

/* Sets or clears the `prefetched` flag of each collected item. The flag means that the application
 * has not received the item yet. While the flag is set, the item's lease cannot expire, and
 * rewind() skips the item.
 *
 * Returns false if a flag cannot be changed because the item is no longer in flight. */
static bool collector_set_prefetched(struct role *role, struct collector *collector,
                                     bool prefetched)
{
    const uint64_t end = prefetched ? collector->got : collector->prefetched;
    bool in_flight = true;
    for (uint64_t i = prefetched ? collector->prefetched : 0;
         i < end && role_check(role, nullptr) == MPQ_OK; i++) {
        if (collector->batch) {
            const struct reserved_entry *entry = &collector->batch->entries[i];
            in_flight &= mpq_set_prefetched(role->consumer, entry->seq, entry->token, prefetched);
        } else {
            const struct item_object *item = (void *)PyList_GetItem(collector->list, (Py_ssize_t)i);
            in_flight &= mpq_set_prefetched(role->consumer, item->seq, item->token, prefetched);
        }
    }
    collector->prefetched = prefetched ? end : 0;
    return in_flight;
}

enum step { STEP_ERROR, STEP_STOP, STEP_CONTINUE, STEP_WORK, STEP_WAIT };

/* Reserves up to CHUNK items, adds them to the collector, and returns what the caller should do
 * next. STEP_ERROR means that an exception is set. If `ready_only` is true and no item is ready,
 * the result is STEP_STOP instead of STEP_WAIT. */
static enum step collector_step(struct consumer_object *self, struct collector *collector,
                                bool ready_only)
{
    struct mpq_item items[CHUNK];
    struct mpq_error error;
    uint32_t taken = 0;
    uint64_t missing = collector->wanted - collector->got;
    uint32_t ask = missing < CHUNK ? (uint32_t)missing : CHUNK;
    uint64_t max_bytes = collector->bytes_max ? collector->bytes_max - collector->bytes : 0;
    uint8_t small[CHUNK * SMALL_BYTES / 4];
    struct mpq_buffer buffer = {.data = small, .bytes = self->views ? 0 : sizeof small};
    if (collector->batch)
        buffer = reserved_buffer(collector->batch);
    mpq_status status = role_check(self->role, &error);
    if (status == MPQ_OK)
        status = mpq_reserve_many_into(self->role->consumer, &buffer, items, ask, max_bytes,
                                       collector->got != 0, &taken, &error);
    switch (status) {
    case MPQ_OK:
        return collector_add(self, collector, items, taken) < 0 ? STEP_ERROR : STEP_CONTINUE;
    case MPQ_CORRUPT: {
        /* The on_loss callback may call rewind(). Flag the items collected so far as prefetched
         * (not yet received by the application), so that rewind() does not nack them. */
        const bool in_flight = collector_set_prefetched(self->role, collector, true);
        if (loss_report(self, &error, collector->got > 0) < 0)
            return STEP_ERROR;
        return self->pending || !in_flight ? STEP_STOP : STEP_CONTINUE;
    }
    case MPQ_EMPTY:
        return ready_only || collector_complete(self, collector) ? STEP_STOP : STEP_WAIT;
    case MPQ_AGAIN: return STEP_WORK;
    case MPQ_TOO_LARGE: return STEP_STOP;
    default:
        /* Unless the consumer is closed, return any items collected so far. The next call gets the
         * same error and raises it. */
        if (collector->got && status != MPQ_CLOSED)
            return STEP_STOP;
        error_raise(self->state, status, &error);
        return STEP_ERROR;
    }
}

static int collector_run(struct consumer_object *self, struct collector *collector, uint64_t linger,
                         uint64_t timeout)
{
    uint64_t deadline = deadline_after(timeout);
    if (timeout == 0)
        linger = 0;
    bool lingering = false, last = false;
    uint64_t worked_at = 0; /* collector->got at the last call of wait_for_items() */
    while (collector->got < collector->wanted &&
           (!collector->bytes_max || collector->bytes < collector->bytes_max)) {
        if (collector->got && !lingering) {
            lingering = true;
            uint64_t end = deadline_after(linger);
            deadline = end < deadline ? end : deadline;
        }
        /* Flag the collected items as prefetched, so that their leases cannot expire. That fails if
         * an item is no longer in flight, for example after a rewind() in another thread. Stop in
         * that case, because the next step could add the same item to the batch again. */
        if (role_check(self->role, nullptr) == MPQ_OK && mpq_grants_leases(self->role->consumer) &&
            !collector_set_prefetched(self->role, collector, true))
            break;
        enum step step = collector_step(self, collector, lingering ? linger == 0 : timeout == 0);
        if (step == STEP_ERROR)
            return -1;
        if (step == STEP_STOP)
            break;
        if (step == STEP_CONTINUE)
            continue;
        /* STEP_WORK means that the core has work to do before it can deliver more, such as
         * compaction or dead-lettering. Call wait_for_items() to do that work even if the deadline
         * has passed, or the batch would end although items are ready. To limit how far the call
         * runs past its deadline, do so only if more items have been collected since the previous
         * call of wait_for_items(). */
        const bool work = step == STEP_WORK && worked_at != collector->got;
        if (!work && (last || (lingering && linger == 0)))
            break;
        worked_at = collector->got;
        if (!collector_set_prefetched(self->role, collector, true))
            break;
        int more = wait_for_items(self, deadline);
        if (more < 0)
            return -1;
        last = more == 0;
    }
    collector_set_prefetched(self->role, collector, false);
    redelivery_report(self->role);
    if (collector->got == 0)
        events_report((struct queue_object *)self->queue);
    return 0;
}

PyObject *consumer_reserve_many(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                                PyObject *kwnames)
{
    struct consumer_object *self = (struct consumer_object *)object;
    PyObject *given[ARGUMENTS_MAX];
    uint64_t linger = 0, timeout;
    struct collector collector = {};
    if (arguments_parse(self->state, SIGNATURE_RESERVE_MANY, args, nargs, kwnames, given) < 0 ||
        (given[2] && seconds_parse(given[2], "linger", &linger) < 0) ||
        timeout_parse(given[3], &timeout) < 0)
        return nullptr;
    Py_ssize_t wanted = PyNumber_AsSsize_t(given[0], nullptr); /* clamps on overflow */
    if (wanted == -1 && PyErr_Occurred())
        return nullptr;
    if (given[1] && given[1] != Py_None &&
        number_parse(given[1], "max_bytes", &collector.bytes_max) < 0)
        return nullptr;
    if (wanted < 1 || (given[1] && given[1] != Py_None && !collector.bytes_max))
        return PyErr_Format(PyExc_ValueError, "reserve_many() requires n >= 1 and max_bytes >= 1");
    if (!role_of(self) || loss_raise(self) < 0)
        return nullptr;
    collector.wanted = (uint64_t)wanted;
    if (collector_run(self, &collector, linger, timeout) == 0)
        return collector.list ? collector.list : PyList_New(0);
    for (Py_ssize_t i = 0; collector.list && i < PyList_Size(collector.list); i++)
        item_unreserve((struct item_object *)PyList_GetItem(collector.list, i));
    Py_XDECREF(collector.list);
    return nullptr;
}

/* Implements Consumer._reserve_buffer(type, n, max_bytes, linger, timeout), which reserves items
 * and copies their bodies into one buffer. The Python caller validates n and max_bytes. A max_bytes
 * of 0 means no limit. */
PyObject *consumer_reserve_buffer(PyObject *object, PyObject *args)
{
    struct consumer_object *self = (struct consumer_object *)object;
    PyObject *type, *linger_given, *timeout_given;
    unsigned long long wanted, max_bytes;
    uint64_t linger, timeout;
    if (!PyArg_ParseTuple(args, "O!KKOO:_reserve_buffer", &PyType_Type, &type, &wanted, &max_bytes,
                          &linger_given, &timeout_given) ||
        seconds_parse(linger_given, "linger", &linger) < 0 ||
        timeout_parse(timeout_given, &timeout) < 0 || !role_of(self) || loss_raise(self) < 0)
        return nullptr;
    struct collector collector = {.wanted = wanted, .bytes_max = max_bytes};
    collector.batch = reserved_new(self, type);
    if (collector.batch && reserved_begin(collector.batch, self->batch_bytes) == 0 &&
        collector_run(self, &collector, linger, timeout) == 0) {
        self->batch_bytes = reserved_end(collector.batch);
        return (PyObject *)collector.batch;
    }
    if (collector.batch)
        reserved_unreserve(collector.batch);
    Py_XDECREF((PyObject *)collector.batch);
    return nullptr;
}
