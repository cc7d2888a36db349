/* view.h - The View type, which keeps a segment mapped for a zero-copy body. */
#ifndef MPQ_PYTHON_ITEM_VIEW_H
#define MPQ_PYTHON_ITEM_VIEW_H

#include "python/support/state.h"

/* Returns a View of `body`. Takes over the caller's reference to `segment`, even on failure. */
PyObject *view_new(struct state *state, struct mpq_segment *segment, const uint8_t *body,
                   size_t length);

extern PyType_Spec view_spec;

#endif
