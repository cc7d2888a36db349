/* put_imported.c - Preserve the metadata of an item that is imported from another queue.
 *
 * The metadata uses the same extension entries as an item that was moved within a queue, so
 * other code needs no special case for imported items.
 *
 * I1. The added entries cannot overflow the extension's 16-bit length field, because the existing
 *     entries take at most EXTENSION_MAX bytes. */
#include "python/producer/put_imported.h"

#include "python/support/arguments.h"
#include "python/support/error.h"
#include "python/support/extension.h"

#define HISTORY_MAX 2017 /* two timestamps, two texts of 1,000 bytes and a NUL separator */

int imported_metadata_append(PyObject *metadata, bool import_key, uint8_t **ext,
                             struct mpq_item_in *in)
{
    const char *origin, *history;
    Py_ssize_t origin_length, history_length;
    unsigned long long enqueued_at, not_before;
    unsigned attempts;
    if (!PyArg_ParseTuple(metadata, "y#KKIy#:_claim", &origin, &origin_length, &enqueued_at,
                          &not_before, &attempts, &history, &history_length))
        return -1;
    const bool valid_history = history_length > 16 && history_length <= HISTORY_MAX &&
                               memchr(history + 16, 0, (size_t)history_length - 16) != nullptr;
    if ((origin_length != 0 && origin_length != 32) || (history_length != 0 && !valid_history) ||
        not_before > mpq_wall_ns() + DELAY_MAX_NS)
        return FAIL(PyExc_ValueError,
                    "the imported item has an invalid origin, failure history or due time");
    const size_t max_bytes = in->ext_length + ENTRY_BYTES(32) + ENTRY_BYTES(8) + ENTRY_BYTES(4) +
                             ENTRY_BYTES(history_length) + ENTRY_BYTES(1);
    /* No size check is needed, because EXTENSION_MAX leaves room for these entries. */
    uint8_t *grown = PyMem_Realloc(*ext, max_bytes);
    if (!grown)
        return FAIL_NO_MEMORY();
    uint8_t *at = grown + in->ext_length;
    at = entry_write(at, MPQ_EXT_ORIGIN, origin, (size_t)origin_length);
    at = entry_write(at, MPQ_EXT_NOT_BEFORE, &not_before, not_before != 0 ? 8 : 0);
    at = entry_write(at, MPQ_EXT_ATTEMPTS, &attempts, attempts != 0 ? 4 : 0);
    at = entry_write(at, MPQ_EXT_HISTORY, history, (size_t)history_length);
    at = entry_write(at, MPQ_EXT_IMPORT_KEY, "\1", import_key ? 1 : 0);
    *ext = grown;
    in->ext_length = (uint16_t)(at - grown);
    in->delayed = not_before != 0;
    in->enqueued_at = enqueued_at;
    return 0;
}
