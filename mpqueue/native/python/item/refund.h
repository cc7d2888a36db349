/* refund.h - Keep an orderly shutdown from using up delivery attempts. */
#ifndef MPQ_PYTHON_ITEM_REFUND_H
#define MPQ_PYTHON_ITEM_REFUND_H

#include "python/handle/objects.h"

/* Call this function just before closing, so that the close does not use up attempts needlessly.
 *
 * During an orderly shutdown, it releases every Item in flight without counting an attempt.
 * Otherwise it releases only the Items whose processing never started or was canceled by a signal.
 * If an Item then remains in flight and this thread is handling an exception, it calls
 * mpq_consumer_set_failed(). It also calls reserved_refund() for the batches. */
void items_refund(struct handle *handle);

#endif
