/* reserve_many.c - many items at a time: reserve_many, and reserve_buffer into one buffer.
 *
 * Both ask the core for a chunk after the other until they have what is wanted, nothing more is
 * ready and the linger is over.
 */
#include "python/module.h"

#define CHUNK 256u /* items that the core is asked for at a time */

struct harvest {
    PyObject *list; /* of items; NULL while there are none */
    struct reserved_object *batch; /* NULL: they go into the list */
    uint64_t wanted, got;
    uint64_t prefetched; /* this many of the first items are marked as prefetched */
    uint64_t bytes, bytes_max; /* bytes_max 0: no bound */
};

/* Takes over the references. The first chunk, as a rule the only one, gets a list of its size. */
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

static int harvest_add(struct consumer_object *self, struct harvest *harvest,
                       struct mpq_item *items, uint32_t taken)
{
    if (harvest->batch) {
        const int added = reserved_add(harvest->batch, items, taken);
        harvest->got = harvest->batch->count;
        harvest->bytes = harvest->batch->used;
        return added;
    }
    PyObject *wrapped[CHUNK];
    uint32_t count = 0;
    bool failed = false;
    for (uint32_t i = 0; i < taken; i++) {
        if (UNLIKELY(failed)) { /* what was not wrapped goes back */
            (void)!mpq_nack(self->role->consumer, items[i].seq, items[i].token, NULL);
            mpq_segment_release(items[i].segment);
        } else if (LIKELY(wrapped[count] = item_wrap(self, &items[i], NULL, false))) {
            harvest->bytes += items[i].length;
            count++;
        } else {
            failed = PyErr_Occurred() != NULL;
        }
    }
    harvest->got += count;
    return list_extend(&harvest->list, wrapped, count) < 0 || failed ? -1 : 0;
}

/* Would the next item burst the bound? The core lets the first item of a call pass it. */
static bool harvest_bursts(struct consumer_object *self, const struct harvest *harvest)
{
    if (!harvest->bytes_max || !harvest->got || role_check(self->role, NULL) != MPQ_OK)
        return false;
    if (harvest->bytes >= harvest->bytes_max)
        return true;
    struct mpq_item next;
    if (mpq_consumer_peek(self->role->consumer, &next, NULL) != MPQ_OK)
        return false;
    mpq_segment_release(next.segment);
    return harvest->bytes + next.length > harvest->bytes_max;
}

/* Sealed and nothing left: waiting for more is in vain. */
static bool harvest_complete(struct consumer_object *self, const struct harvest *harvest)
{
    bool at_end = false;
    return harvest->got && mpq_consumer_at_end(self->role->consumer, &at_end, NULL) == MPQ_OK &&
           at_end;
}

/* 1: took some; 0: stop here; -1: an exception is set; 2: nothing now, wait; 3: try again */
static int harvest_step(struct consumer_object *self, struct harvest *harvest, bool ready_only)
{
    struct mpq_item items[CHUNK];
    struct mpq_error error;
    uint32_t taken = 0;
    uint64_t missing = harvest->wanted - harvest->got;
    uint32_t ask = missing < CHUNK ? (uint32_t)missing : CHUNK;
    uint64_t most = harvest->bytes_max ? harvest->bytes_max - harvest->bytes : 0;
    uint8_t small[CHUNK * SMALL_BYTES / 4];
    struct mpq_buffer room = {.data = small, .bytes = self->views ? 0 : sizeof small};
    if (harvest->batch)
        room = reserved_buffer(harvest->batch);
    mpq_status status = role_check(self->role, &error);
    if (status == MPQ_OK)
        status =
            mpq_reserve_many_into(self->role->consumer, &room, items, ask, most, &taken, &error);
    switch (status) {
    case MPQ_OK: return harvest_add(self, harvest, items, taken) < 0 ? -1 : 1;
    case MPQ_CORRUPT:
        if (loss_report(self, &error, harvest->got > 0) < 0)
            return -1;
        return self->pending ? 0 : 3;
    case MPQ_EMPTY: return ready_only || harvest_complete(self, harvest) ? 0 : 2;
    case MPQ_AGAIN: return 2;
    default:
        if (harvest->got && status != MPQ_CLOSED) /* the next call meets it again */
            return 0;
        error_raise(self->state, status, &error);
        return -1;
    }
}

/* While the call lingers, ack_up_to() in another thread must not ack the items collected so far. */
static void harvest_set_prefetched(struct role *role, struct harvest *harvest, bool prefetched)
{
    const uint64_t end = prefetched ? harvest->got : harvest->prefetched;
    for (uint64_t i = prefetched ? harvest->prefetched : 0;
         i < end && role_check(role, NULL) == MPQ_OK; i++) {
        if (harvest->batch) {
            const struct reserved_entry *mark = &harvest->batch->entries[i];
            mpq_set_prefetched(role->consumer, mark->seq, mark->token, prefetched);
        } else {
            const struct item_object *item = (void *)PyList_GetItem(harvest->list, (Py_ssize_t)i);
            mpq_set_prefetched(role->consumer, item->seq, item->token, prefetched);
        }
    }
    harvest->prefetched = prefetched ? end : 0;
}

static int harvest_run(struct consumer_object *self, struct harvest *harvest, uint64_t linger,
                       uint64_t timeout)
{
    uint64_t deadline = deadline_after(timeout);
    if (timeout == 0) /* nothing is waited for */
        linger = 0;
    bool lingering = false, last = false;
    while (harvest->got < harvest->wanted && !harvest_bursts(self, harvest)) {
        if (harvest->got && !lingering) {
            lingering = true;
            uint64_t end = deadline_after(linger);
            deadline = end < deadline ? end : deadline;
        }
        int step = harvest_step(self, harvest, lingering ? linger == 0 : timeout == 0);
        if (step < 0)
            return -1;
        if (step == 0)
            break;
        if (step != 2)
            continue;
        if (last || (lingering && linger == 0))
            break;
        harvest_set_prefetched(self->role, harvest, true);
        int more = wait_for_items(self, deadline);
        if (more < 0)
            return -1;
        last = more == 0;
    }
    harvest_set_prefetched(self->role, harvest, false);
    return 0;
}

PyObject *consumer_reserve_many(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                                PyObject *kwnames)
{
    struct consumer_object *self = (struct consumer_object *)object;
    PyObject *given[ARGUMENTS_MAX];
    uint64_t linger = 0, timeout;
    struct harvest harvest = {0};
    if (arguments_parse(self->state, SIGNATURE_RESERVE_MANY, args, nargs, kwnames, given) < 0 ||
        (given[2] && timeout_parse(given[2], &linger) < 0) || timeout_parse(given[3], &timeout) < 0)
        return NULL;
    if (given[2] == Py_None)
        return PyErr_Format(PyExc_TypeError, "linger is a number of seconds, not None: how long to "
                                             "wait for more once there is one");
    Py_ssize_t wanted = PyNumber_AsSsize_t(given[0], NULL); /* more than there can be: all */
    if (wanted == -1 && PyErr_Occurred())
        return NULL;
    if (given[1] && given[1] != Py_None &&
        number_parse(given[1], "max_bytes", &harvest.bytes_max) < 0)
        return NULL;
    if (wanted < 1 || (given[1] && given[1] != Py_None && !harvest.bytes_max)) {
        PyErr_SetString(PyExc_ValueError, "reserve_many() wants n >= 1 and max_bytes >= 1");
        return NULL;
    }
    if (!role_of(self) || loss_raise(self) < 0)
        return NULL;
    harvest.wanted = (uint64_t)wanted;
    if (harvest_run(self, &harvest, linger, timeout) == 0)
        return harvest.list ? harvest.list : PyList_New(0);
    for (Py_ssize_t i = 0; harvest.list && i < PyList_Size(harvest.list); i++)
        item_unreserve((struct item_object *)PyList_GetItem(harvest.list, i));
    Py_XDECREF(harvest.list);
    return NULL;
}

/* (type, n, max_bytes, linger, timeout): what reserve_many takes, checked by the caller but for its
 * times; max_bytes 0 is no bound. */
PyObject *consumer_reserve_buffer(PyObject *object, PyObject *args)
{
    struct consumer_object *self = (struct consumer_object *)object;
    PyObject *type, *linger_given, *timeout_given;
    unsigned long long wanted, most;
    uint64_t linger, timeout;
    if (!PyArg_ParseTuple(args, "O!KKOO:_reserve_buffer", &PyType_Type, &type, &wanted, &most,
                          &linger_given, &timeout_given) ||
        timeout_parse(linger_given, &linger) < 0 || timeout_parse(timeout_given, &timeout) < 0 ||
        !role_of(self) || loss_raise(self) < 0)
        return NULL;
    struct harvest harvest = {.wanted = wanted, .bytes_max = most};
    harvest.batch = reserved_new(self, type);
    if (harvest.batch && reserved_begin(harvest.batch, self->batch_bytes) == 0 &&
        harvest_run(self, &harvest, linger, timeout) == 0) {
        self->batch_bytes = reserved_end(harvest.batch);
        return (PyObject *)harvest.batch;
    }
    if (harvest.batch)
        reserved_unreserve(harvest.batch);
    Py_XDECREF((PyObject *)harvest.batch);
    return NULL;
}
