/* nack.c - Nack or dead-letter one Item.
 *
 * A failure reason is a text that describes a failed attempt. It is included in the dead letter.
 *
 * I1. A nack sets the item's `rejected` flag even if its arguments are invalid, so that an
 *     enclosing `with` block does not ack it. */
#include "python/item/nack.h"

#include "python/support/arguments.h"
#include "python/support/error.h"
#include "python/support/state.h"
#include "python/handle/handle.h"
#include "python/handle/role.h"
#include "python/item/lease.h"

/* Encodes a failure reason as UTF-8, encrypting it if the handle has a cipher. Returns the encoded
 * text, or NULL with an exception set. The text is stored in the bytes object *kept, which the
 * caller must release. */
static const char *reason_encode(const struct role *role, PyObject *object, PyObject **kept,
                                 Py_ssize_t *length)
{
    if (!PyUnicode_Check(object)) {
        PyErr_Format(PyExc_TypeError, "reason must be a str, not %R", (PyObject *)Py_TYPE(object));
        return nullptr;
    }
    PyObject *cipher = role->handle->cipher;
    PyObject *text =
        cipher ? PyObject_CallMethod(cipher, "encrypt_reason", "O", object) : Py_NewRef(object);
    *kept = text ? PyUnicode_AsEncodedString(text, "utf-8", "backslashreplace") : nullptr;
    Py_XDECREF(text);
    if (!*kept)
        return nullptr;
    *length = PyBytes_Size(*kept);
    return PyBytes_AsString(*kept);
}

static void record_reason(struct item_object *item, const char *text, Py_ssize_t length)
{
    if (role_check(item->role, nullptr) == MPQ_OK)
        (void)!mpq_record_failure(item->role->consumer, item->seq, item->token, text,
                                  (size_t)length, nullptr);
}

/* Returns true if an exception's message may be stored as a failure reason. The message can contain
 * data from the item, so it must not be stored if the queue is encrypted but this handle has no
 * encryption key. */
static bool may_quote(const struct role *role)
{
    return role->handle->cipher || !handle_is_encrypted(role->handle);
}

PyObject *failure_text(const struct role *role, PyObject *type, PyObject *value)
{
    if (role_check(role, nullptr) != MPQ_OK || !mpq_records_failures(role->consumer))
        return nullptr;
    PyObject *raised = PyErr_GetRaisedException(), *kept = nullptr;
    PyObject *name = PyObject_GetAttrString(type, "__name__");
    const bool quote = name && value && may_quote(role);
    PyObject *text = quote ? PyUnicode_FromFormat("%S: %S", name, value) : nullptr;
    if (!text && name && (error_ignore(), true)) /* the exception's __str__ may have raised */
        text = Py_NewRef(name);
    Py_ssize_t length;
    if (text)
        (void)reason_encode(role, text, &kept, &length);
    Py_XDECREF(text);
    Py_XDECREF(name);
    error_ignore();
    PyErr_SetRaisedException(raised);
    return kept;
}

void item_record_failure(struct item_object *item, PyObject *type, PyObject *value)
{
    PyObject *text = failure_text(item->role, type, value);
    if (text)
        record_reason(item, PyBytes_AsString(text), PyBytes_Size(text));
    Py_XDECREF(text);
}

void item_dead_letter_if_exhausted(struct item_object *item)
{
    if (role_check(item->role, nullptr) != MPQ_OK || !mpq_records_failures(item->role->consumer))
        return;
    struct mpq_item_in in = {};
    if (item->ext) {
        in.ext = (const uint8_t *)PyBytes_AsString(item->ext);
        in.ext_length = (uint16_t)PyBytes_Size(item->ext);
    }
    PyThreadState *thread = PyEval_SaveThread();
    mpq_dead_letter_if_exhausted(item->role->consumer, item->seq, item->ext ? &in : nullptr);
    PyEval_RestoreThread(thread);
}

int item_nack(struct item_object *item, uint64_t delay_ns)
{
    item->rejected = 1;
    struct mpq_error error;
    mpq_status status = role_check(item->role, &error);
    if (LIKELY(status == MPQ_OK)) {
        struct mpq_consumer *consumer = item->role->consumer;
        if (delay_ns == DELAY_FROM_BACKOFF)
            delay_ns = mpq_backoff(item->role->handle->queue, item->attempts);
        if (LIKELY(delay_ns == 0)) {
            status = mpq_nack(consumer, item->seq, item->token, &error);
        } else {
            PyThreadState *thread = PyEval_SaveThread();
            status = mpq_nack_delayed(consumer, item->seq, item->token, true, delay_ns, &error);
            PyEval_RestoreThread(thread);
        }
    }
    if (status != MPQ_OK)
        return item_settle_failed(item, status, &error);
    item->settled = 1;
    item_dead_letter_if_exhausted(item);
    if (UNLIKELY(item->attempts >= MPQ_BUSY_LOOP_ATTEMPTS) && delay_ns < BUSY_LOOP_PAUSE_NS)
        pause_busy_loop();
    return 0;
}

PyObject *nack_with_reason(struct item_object *item, PyObject *delay, PyObject *reason)
{
    uint64_t delay_ns;
    if (delay_parse(delay, DELAY_FROM_BACKOFF, &delay_ns) < 0)
        return nullptr;
    if (reason && reason != Py_None) {
        PyObject *kept;
        Py_ssize_t length;
        const char *text = reason_encode(item->role, reason, &kept, &length);
        if (!text)
            return nullptr;
        record_reason(item, text, length);
        Py_DECREF(kept);
    }
    if (item_nack(item, delay_ns) < 0)
        return nullptr;
    Py_RETURN_NONE;
}

PyObject *item_method_nack(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                           PyObject *kwnames)
{
    struct item_object *self = (struct item_object *)object;
    PyObject *given[ARGUMENTS_MAX];
    self->rejected = 1;
    if (arguments_parse(self->role->state, SIGNATURE_ITEM_NACK, args, nargs, kwnames, given) < 0)
        return nullptr;
    return nack_with_reason(self, given[0], given[1]);
}

PyObject *item_method_dead_letter(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                                  PyObject *kwnames)
{
    struct item_object *self = (struct item_object *)object;
    PyObject *given[ARGUMENTS_MAX], *kept = nullptr;
    const char *reason = "rejected";
    Py_ssize_t length = (Py_ssize_t)strlen(reason);
    self->rejected = 1;
    if (arguments_parse(self->role->state, SIGNATURE_ITEM_DEAD_LETTER, args, nargs, kwnames,
                        given) < 0)
        return nullptr;
    if (given[0] && !(reason = reason_encode(self->role, given[0], &kept, &length)))
        return nullptr;
    struct mpq_error error;
    mpq_status status = role_check(self->role, &error);
    if (status == MPQ_OK) {
        PyThreadState *thread = PyEval_SaveThread();
        status = mpq_dead_letter(self->role->consumer, self->seq, self->token, reason,
                                 (size_t)length, &error);
        PyEval_RestoreThread(thread);
    }
    Py_XDECREF(kept);
    if (status == MPQ_OK || status == MPQ_CORRUPT)
        self->settled = 1;
    if (status != MPQ_OK && item_settle_failed(self, status, &error) < 0)
        return nullptr;
    Py_RETURN_NONE;
}

bool item_abandon(struct item_object *item, enum mpq_nack_cause cause)
{
    return role_check(item->role, nullptr) == MPQ_OK &&
           mpq_abandon(item->role->consumer, item->seq, item->token, cause, nullptr) == MPQ_OK;
}
