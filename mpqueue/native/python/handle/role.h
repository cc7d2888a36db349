/* role.h - The role: the core consumer that a Consumer shares with its items. */
#ifndef MPQ_PYTHON_HANDLE_ROLE_H
#define MPQ_PYTHON_HANDLE_ROLE_H

#include "python/support/cpython.h"
#include "python/handle/objects.h"

void role_destroy(struct role *role);
/* Called when the last object or call that kept the consumer open is gone (see role.c). Syncs the
 * acks and then closes the consumer. The consumer stays open if the sync fails, or if another
 * thread starts to use it during the sync. Runs no Python code, but releases the GIL. */
void role_auto_close(struct role *role);
/* Returns MPQ_OK if the consumer is open, MPQ_STALE after role_auto_close() has closed it, or
 * MPQ_CLOSED once any other close has started. `error` may be NULL. */
mpq_status role_check(const struct role *role, struct mpq_error *error);
/* Call this when the application acks an item or batch, or enters or leaves its `with` block. If
 * the consumer has already been closed, logs a warning, at most once per consumer. Logs nothing if
 * role_auto_close() closed the consumer, or after Ctrl-C or SIGTERM. `role` may be NULL. Never
 * raises. */
void role_report_closed(struct role *role);
/* Returns the consumer's role, or raises Closed if the consumer is not open. */
struct role *role_of(struct consumer_object *consumer);
/* Waits until acks are on disk if `durable` or the durability policy requires it. */
int role_sync(struct role *role, bool durable);
/* Returns `object` as an Item of the consumer `self`. Raises TypeError if it is not an Item, Closed
 * if the consumer is closed, and StaleItem if another consumer delivered it. */
struct item_object *item_check_owner(struct consumer_object *self, PyObject *object);

/* Decrements role->users, the number of objects and calls that keep the consumer open. The caller
 * must hold a reference to the role. */
static inline void role_leave(struct role *role)
{
    if (UNLIKELY(--role->users == 0))
        role_auto_close(role);
}

/* Defines `method`_settling, a wrapper for a method that can settle an item or batch. The wrapper
 * keeps the consumer open during the call, and closes the consumer afterward if nothing else keeps
 * it open. `kind` is `item` or `reserved`, and the first parameter must be named `object`. */
#define SETTLING(kind, method, parameters, ...)                                                    \
    static PyObject *method##_settling parameters                                                  \
    {                                                                                              \
        struct kind##_object *self = (struct kind##_object *)object;                               \
        self->role->users++;                                                                       \
        PyObject *result = method(object, __VA_ARGS__);                                            \
        if (UNLIKELY(self->uses_role) && !kind##_needs_role(self)) {                               \
            self->uses_role = 0;                                                                   \
            self->role->users--;                                                                   \
        }                                                                                          \
        role_leave(self->role);                                                                    \
        return result;                                                                             \
    }
#define SETTLING_METHOD(kind, method)                                                              \
    SETTLING(kind, method, (PyObject * object, PyObject * args), args)
#define SETTLING_KEYWORDS(kind, method)                                                            \
    SETTLING(kind, method, (PyObject * object, PyObject * args, PyObject * kwargs), args, kwargs)
#define SETTLING_FAST(kind, method)                                                                \
    SETTLING(kind, method,                                                                         \
             (PyObject * object, PyObject *const *args, Py_ssize_t nargs, PyObject *kwnames),      \
             args, nargs, kwnames)

static inline void role_release(struct role *role)
{
    if (role && UNLIKELY(--role->references == 0))
        role_destroy(role);
}

#endif
