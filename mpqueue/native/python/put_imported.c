/* put_imported.c - an item that was put before, elsewhere: what is known of it comes with it.
 *
 * Each part is an entry of its extension, as a move within the queue makes it. So whoever moves,
 * backs up or exports it again needs to know nothing of where it came from.
 */
#include "python/module.h"

#define ENTRY(length) ((4u + (size_t)(length) + 7u) & ~(size_t)7u)
#define HISTORY_MAX 2017 /* two times, two texts of 1,000 bytes, what divides them */

static uint8_t *entry_write(uint8_t *at, uint16_t type, const void *value, size_t length)
{
    const uint16_t head[2] = {type, (uint16_t)length};
    if (length == 0)
        return at;
    memset(at, 0, ENTRY(length));
    memcpy(at, head, sizeof head);
    memcpy(at + sizeof head, value, length);
    return at + ENTRY(length);
}

int imported_metadata_append(PyObject *past, uint8_t **ext, struct mpq_item_in *in)
{
    const char *origin, *history;
    Py_ssize_t origin_length, history_length;
    unsigned long long enqueued_at, not_before;
    unsigned attempts;
    if (!PyArg_ParseTuple(past, "y#KKIy#:_claim", &origin, &origin_length, &enqueued_at,
                          &not_before, &attempts, &history, &history_length))
        return -1;
    const bool told = history_length > 16 && history_length <= HISTORY_MAX &&
                      memchr(history + 16, 0, (size_t)history_length - 16) != NULL;
    if ((origin_length != 0 && origin_length != 32) || (history_length != 0 && !told) ||
        not_before > mpq_wall_ns() + DELAY_MAX_NS) {
        PyErr_SetString(PyExc_ValueError, "this is no past that an item can have");
        return -1;
    }
    const size_t most = in->ext_length + ENTRY(32) + ENTRY(8) + ENTRY(4) + ENTRY(HISTORY_MAX);
    uint8_t *grown = PyMem_Realloc(*ext, most); /* there is always room: EXTENSION_MAX leaves it */
    if (!grown) {
        PyErr_NoMemory();
        return -1;
    }
    uint8_t *at = grown + in->ext_length;
    at = entry_write(at, MPQ_EXT_ORIGIN, origin, (size_t)origin_length);
    at = entry_write(at, MPQ_EXT_NOT_BEFORE, &not_before, not_before != 0 ? 8 : 0);
    at = entry_write(at, MPQ_EXT_ATTEMPTS, &attempts, attempts != 0 ? 4 : 0);
    at = entry_write(at, MPQ_EXT_HISTORY, history, (size_t)history_length);
    *ext = grown;
    in->ext_length = (uint16_t)(at - grown);
    in->delayed = not_before != 0;
    in->enqueued_at = enqueued_at;
    return 0;
}
