/* delay.c - Encode the delays of a put.
 *
 * A delay is stored in the item's extension as a due time in wall-clock nanoseconds.
 *
 * I1. A delay of 0 adds no extension entry. */
#include "python/producer/delay.h"

#include "python/support/arguments.h"
#include "python/support/error.h"
#include "python/support/extension.h"

static void delay_write(uint64_t delay_ns, uint8_t entry[DELAY_ENTRY])
{
    const uint64_t due = mpq_wall_ns() + delay_ns;
    entry_write(entry, MPQ_EXT_NOT_BEFORE, &due, sizeof due);
}

int delay_append(uint64_t delay_ns, uint8_t **ext, struct mpq_item_in *in)
{
    if (LIKELY(delay_ns == 0))
        return 0;
    const size_t total = (size_t)in->ext_length + DELAY_ENTRY;
    if (total > EXTENSION_MAX)
        return FAIL(
            PyExc_ValueError,
            "headers, key and delay exceed 61,440 bytes; move large values into the item's body");
    uint8_t *grown = PyMem_Realloc(*ext, total);
    if (!grown)
        return FAIL_NO_MEMORY();
    delay_write(delay_ns, grown + in->ext_length);
    *ext = grown;
    in->ext_length = (uint16_t)total;
    in->delayed = true;
    return 0;
}

void batch_set_delay(struct put_batch *batch, uint64_t delay_ns)
{
    if (delay_ns == 0)
        return;
    delay_write(delay_ns, batch->delay);
    for (uint32_t i = 0; i < batch->count; i++) {
        batch->in[i].ext = batch->delay;
        batch->in[i].ext_length = sizeof batch->delay;
        batch->in[i].delayed = true;
    }
}

int batch_set_delays(struct put_batch *batch, PyObject *tuple)
{
    if ((uint64_t)PyTuple_Size(tuple) != batch->count)
        return FAIL(PyExc_ValueError, "the number of delays must equal the number of items");
    batch->delays = PyMem_Malloc((size_t)batch->count * DELAY_ENTRY);
    if (!batch->delays)
        return FAIL_NO_MEMORY();
    for (uint32_t i = 0; i < batch->count; i++) {
        uint64_t delay_ns;
        if (delay_parse(PyTuple_GetItem(tuple, (Py_ssize_t)i), 0, &delay_ns) < 0)
            return -1;
        if (delay_ns == 0)
            continue;
        uint8_t *entry = batch->delays + (size_t)i * DELAY_ENTRY;
        delay_write(delay_ns, entry);
        batch->in[i].ext = entry;
        batch->in[i].ext_length = DELAY_ENTRY;
        batch->in[i].delayed = true;
    }
    return 0;
}
