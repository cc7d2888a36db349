/* put_imported.h - Preserve the metadata of an item that is imported from another queue. */
#ifndef MPQ_PYTHON_PRODUCER_PUT_IMPORTED_H
#define MPQ_PYTHON_PRODUCER_PUT_IMPORTED_H

#include "python/support/cpython.h"

/* Applies `metadata`, the tuple (origin, enqueued_at, not_before, attempts, history) of an imported
 * item. enqueued_at is stored in *in, and the rest is appended to *ext. Each value is in the form
 * that a frame stores, or is b"" or 0 if unknown. `import_key` is true if the import generated the
 * item's deduplication key. Call this after all other entries have been appended to *ext. */
int imported_metadata_append(PyObject *metadata, bool import_key, uint8_t **ext,
                             struct mpq_item_in *in);

#endif
