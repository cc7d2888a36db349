/* exit.c - Settle an item at the end of its `with` block.
 *
 * I1. Only the outermost block acks, and only if nothing shows that its work is unfinished. */
#include "python/item/exit.h"

#include <limits.h>

#include "python/support/error.h"
#include "python/support/free_threading.h"
#include "python/handle/role.h"
#include "python/checks/block_events.h"
#include "python/checks/interrupts.h"
#include "python/checks/shutdown.h"
#include "python/item/ack.h"
#include "python/item/nack.h"

void item_report_reentry(const struct item_object *item)
{
    if (!item->acked || item->role->reported_reentry)
        return;
    item->role->reported_reentry = true;
    /* Do not use item_report(), which logs nothing once the consumer is closed. Another thread can
     * enter the item's `with` block after the close, and the warning is still needed then. */
    const char *path = mpq_path(item->role->handle->queue);
    const unsigned long long seq = item->seq;
    Py_XDECREF(UNLOCKED(function_call("mpqueue._checks.blame", "report_reentry", "(NK)",
                                      PyUnicode_DecodeFSDefault(path), seq)));
    error_ignore();
}

int block_throttle_retry(const struct role *role, uint64_t seq, bool acked, char *refused)
{
    const int earlier = *refused;
    if (earlier < SCHAR_MAX)
        ++*refused;
    if (earlier == 0)
        return 0;
    PyObject *path = PyUnicode_DecodeFSDefault(mpq_path(role->handle->queue));
    Py_XDECREF(UNLOCKED(function_call("mpqueue._checks.blame", "throttle_retry", "(NKii)", path,
                                      (unsigned long long)seq, acked, earlier)));
    return PyErr_Occurred() ? -1 : 0;
}

static PyObject *settle_on_exit(PyObject *object, PyObject *args)
{
    struct item_object *self = (struct item_object *)object;
    /* `blocks` may already be 0, because ExitStack.push() causes a call to __exit__() without a
     * call to __enter__(). */
    self->blocks -= self->blocks != 0;
    if (self->settled)
        Py_RETURN_FALSE;
    if (PyTuple_Size(args) > 0 && PyTuple_GetItem(args, 0) != Py_None) {
        PyObject *kind = PyTuple_GetItem(args, 0);
        PyObject *value = PyTuple_Size(args) > 1 ? PyTuple_GetItem(args, 1) : nullptr;
        role_report_closed(self->role);
        const bool failed = !is_shutdown_since(value, self->signals) ||
                            is_repeated_exit(self->role, self->seq, value);
        /* Every exception other than an orderly shutdown counts as a failure. That includes
         * GeneratorExit and cancellation, because they can result from an error or a timeout while
         * the item is being processed. */
        if (failed)
            item_record_failure(self, kind, value);
        if (failed && value && is_shared_failure(value))
            (void)item_abandon(self, MPQ_CAUSE_UNKNOWN);
        else if (!PyErr_GivenExceptionMatches(kind, PyExc_Exception))
            (void)item_abandon(self, failed ? MPQ_CAUSE_ITEM : MPQ_CAUSE_NONE);
        else if (item_nack(self, DELAY_FROM_BACKOFF) < 0)
            error_ignore(); /* propagate the exception of the `with` block, not that of the nack */
        self->settled = 1;
        /* Dead-letter the item if this was its last attempt. If item_nack() was called above, it
         * has already done so, and has set `rejected`. */
        if (failed && !self->rejected)
            item_dead_letter_if_exhausted(self);
        exit_report(self->role, value);
        Py_RETURN_FALSE;
    }
    /* Do not ack if the block tried to nack, release, requeue or dead-letter the item. The item is
     * still unsettled here if that call failed or is still running in another thread.
     * extend_lease(0) also leads here. */
    if (UNLIKELY(self->rejected)) {
        (void)item_abandon(self, MPQ_CAUSE_ITEM);
        self->settled = 1;
        Py_RETURN_FALSE;
    }
    if (UNLIKELY(self->blocks != 0))
        Py_RETURN_FALSE;
    const int unfinished = block_is_unfinished(self->role->state, self->entered, self->signals);
    if (UNLIKELY(unfinished < 0))
        return block_fail(object, settle_on_exit);
    if (UNLIKELY(unfinished)) {
        (void)item_abandon(self, unfinished == BLOCK_CANCELED ? MPQ_CAUSE_UNKNOWN : MPQ_CAUSE_NONE);
        self->settled = 1;
    } else if (item_ack(self, false) < 0) {
        return nullptr;
    } else if (UNLIKELY(self->blocks != 0)) {
        /* Another thread entered `with item:` during the checks above. Warn, because the item has
         * been acked while that thread's block is still running. */
        item_report_reentry(self);
    }
    Py_RETURN_FALSE;
}

PyObject *item_exit(PyObject *object, PyObject *args)
{
    const struct item_object *self = (struct item_object *)object;
    return block_exit(object, args, self->entered.exception, settle_on_exit);
}
