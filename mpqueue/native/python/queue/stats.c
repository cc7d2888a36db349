/* stats.c - Convert a queue's statistics and member table to Python objects.
 *
 * I1. A closed handle reports the statistics that were saved when its close began. */
#include "python/queue/stats.h"

#include "python/handle/handle.h"
#include "python/handle/objects.h"
#include "python/queue/options.h"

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
    STAT(keys_corrupt),
    STAT(resolved_items),
    STAT(resolved_bytes),
    STAT(depth),
    STAT(backlog_bytes),
    STAT(ready_items),
    STAT(reserved_items),
    STAT(reserved_bytes),
    STAT(delayed_items),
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
    STAT(free_bytes),
    STAT(allocated_free_bytes),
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
    STAT(consumer_is_other),
    STAT(delays_unknown),
    STAT(consumer_pid),
    STAT(blocked_on_claim_pid),
    STAT(unfinished_items),
    STAT(recoveries),
    STAT(recovered_at_most),
    STAT(sealed),
    STAT(poison_errno),
    STAT(poison_stage),
    STAT(weak),
    STAT(fault),
    STAT(durability),
};

static PyObject *stats_dict(PyObject *object, void (*get)(struct mpq_queue *, struct mpq_stats *))
{
    struct handle *handle = handle_of((struct queue_object *)object);
    if (!handle || handle_join(handle) < 0)
        return nullptr;
    struct mpq_stats stats;
    if (handle->closing)
        stats = handle->last;
    else
        get(handle->queue, &stats);
    if (!control_is_valid(handle))
        return nullptr;
    PyObject *dict =
        fields_dict(stats_fields, sizeof stats_fields / sizeof stats_fields[0], &stats);
    if (dict &&
        dict_add(dict, "flush_histogram", numbers_tuple(stats.flush_histogram, MPQ_HISTOGRAM)) < 0)
        Py_CLEAR(dict);
    return dict;
}

PyObject *queue_stats(PyObject *object, PyObject *Py_UNUSED(ignored))
{
    return stats_dict(object, mpq_stats_get);
}

PyObject *queue_bounded_stats(PyObject *object, PyObject *Py_UNUSED(ignored))
{
    return stats_dict(object, mpq_stats_get_bounded);
}

Py_ssize_t queue_length(PyObject *object)
{
    struct handle *handle = handle_of((struct queue_object *)object);
    if (!handle || handle_join(handle) < 0)
        return -1;
    const uint64_t depth = handle->closing ? handle->last.depth : mpq_depth(handle->queue);
    return control_is_valid(handle) ? (Py_ssize_t)depth : -1;
}

PyObject *queue_abandoned_items(PyObject *object, PyObject *argument)
{
    const uint64_t end = PyLong_AsUnsignedLongLong(argument);
    if (PyErr_Occurred())
        return nullptr;
    struct handle *handle = handle_of((struct queue_object *)object);
    if (!handle || handle_join(handle) < 0)
        return nullptr;
    const uint64_t count = handle->closing ? 0 : mpq_abandoned_items(handle->queue, end);
    return PyLong_FromUnsignedLongLong(count);
}

PyObject *queue_members(PyObject *object, PyObject *Py_UNUSED(ignored))
{
    struct handle *handle = handle_if_open((struct queue_object *)object);
    if (!handle || handle_join(handle) < 0 || !handle_if_open((struct queue_object *)object))
        return nullptr;
    const uint32_t capacity = handle_options(handle).max_members;
    struct mpq_member_info *infos = PyMem_Malloc(capacity * sizeof *infos);
    if (!infos)
        return PyErr_NoMemory();
    const uint32_t count = mpq_members(handle->queue, infos, capacity);
    PyObject *members = control_is_valid(handle) ? PyList_New(0) : nullptr;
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
                    : nullptr;
        if (!member || PyList_Append(members, member) < 0)
            Py_CLEAR(members);
        Py_XDECREF(member);
    }
    PyMem_Free(infos);
    return members;
}
