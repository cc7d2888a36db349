/* body.c - Copy or map the bytes of a reserved item.
 *
 * An exporter is the object that provides the memory of a zero-copy body: a View, or a copy as
 * bytes.
 *
 * I1. Bytes from a segment are valid only if item_intact() succeeds after they were copied or
 *     mapped, because another thread can resolve the item in the meantime. */
#include "python/item/body.h"

#include "python/support/error.h"
#include "python/handle/role.h"
#include "python/item/view.h"

#include <errno.h>

/* The segment file may have been truncated since the item was verified, in which case memcpy()
 * would crash with SIGBUS. mpq_copy_out() returns false instead, and this function raises
 * OSError. */
int body_copy_out(void *to, const uint8_t *from, size_t length)
{
    bool intact;
    if (LIKELY(length <= GIL_BYTES)) {
        intact = mpq_copy_out(to, from, length);
    } else {
        PyThreadState *thread = PyEval_SaveThread();
        intact = mpq_copy_out(to, from, length);
        PyEval_RestoreThread(thread);
    }
    if (LIKELY(intact))
        return 0;
    errno = EFAULT;
    PyErr_SetFromErrno(PyExc_OSError);
    return -1;
}

/* `inline` makes link-time optimization inline this function into item_wrap(). */
inline PyObject *bytes_copy(const struct mpq_item *item, const uint8_t *from, size_t length)
{
    if (LIKELY(item->segment == nullptr))
        return PyBytes_FromStringAndSize((const char *)from, (Py_ssize_t)length);
    PyObject *bytes = PyBytes_FromStringAndSize(nullptr, (Py_ssize_t)length);
    if (!bytes)
        return nullptr;
    if (body_copy_out(PyBytes_AsString(bytes), from, length) < 0)
        Py_CLEAR(bytes);
    return bytes;
}

PyObject *item_exporter(struct role *role, const struct mpq_item *item)
{
    const uint8_t *body;
    /* Copy the body instead of mapping it in two cases: the item has no segment because it is
     * empty, or the handle is closing and may unmap its control file at any time. */
    struct mpq_segment *segment = item->segment && !role->handle->closing
                                      ? mpq_item_view(role->consumer, item, &body)
                                      : nullptr;
    return segment ? view_new(role->state, segment, body, item->length)
                   : bytes_copy(item, item->body, item->length);
}

bool item_intact(struct role *role, const struct mpq_item *item, uint32_t count)
{
    struct mpq_error error;
    mpq_status status = role_check(role, &error);
    if (LIKELY(status == MPQ_OK)) {
        if (LIKELY(mpq_item_intact(role->consumer, item, count)))
            return true;
        status = mpq_check_item_resolved(role->consumer, &error);
        if (status == MPQ_OK)
            return false;
    }
    error_raise(role->state, status, &error);
    return false;
}
