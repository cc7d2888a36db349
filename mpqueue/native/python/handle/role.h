/* role.h - The role: the core consumer that a Consumer shares with its items. */
#ifndef MPQ_PYTHON_HANDLE_ROLE_H
#define MPQ_PYTHON_HANDLE_ROLE_H

#include "python/support/cpython.h"
#include "python/handle/objects.h"

void role_destroy(struct role *role);
/* Returns MPQ_CLOSED once a close has started, otherwise MPQ_OK. `error` may be NULL. */
mpq_status role_check(const struct role *role, struct mpq_error *error);
/* Returns the consumer's role, or raises Closed if the consumer is not open. */
struct role *role_of(struct consumer_object *consumer);
/* Waits until acks are on disk if `durable` or the durability policy requires it. */
int role_sync(struct role *role, bool durable);
/* Casts to an Item. Raises TypeError for other types and StaleItem for another consumer's item. */
struct item_object *item_check_owner(struct consumer_object *self, PyObject *object);

static inline void role_release(struct role *role)
{
    if (role && UNLIKELY(--role->references == 0))
        role_destroy(role);
}

#endif
