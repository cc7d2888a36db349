/* body.h - Copy or map the bytes of a reserved item. */
#ifndef MPQ_PYTHON_ITEM_BODY_H
#define MPQ_PYTHON_ITEM_BODY_H

#include "python/handle/objects.h"

/* Returns a View of the body. Returns a copy as bytes instead if the item has no segment or
 * mpq_item_view() provides no mapping. */
PyObject *item_exporter(struct role *role, const struct mpq_item *item);
/* Returns true if a body that was just copied or mapped is still valid. Another thread may have
 * resolved the item in the meantime, allowing its segment to be reused. In that case the result is
 * false without an exception, and the caller should reserve again. The result is false with an
 * exception if the consumer was closed or the control file was overwritten. The check covers
 * `count` adjacent items, starting with `item`. */
bool item_intact(struct role *role, const struct mpq_item *item, uint32_t count);
/* Copies bytes out of a segment. A large copy releases the GIL. */
int body_copy_out(void *to, const uint8_t *from, size_t length);
/* Copies the item's body or extension, which starts at `from`, to a new bytes object. */
PyObject *bytes_copy(const struct mpq_item *item, const uint8_t *from, size_t length);

#endif
