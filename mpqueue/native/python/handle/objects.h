/* objects.h - The structures behind Queue, Consumer and Item, which several layers share.
 *
 * A handle is a reference-counted wrapper of the core's queue, and a role is a reference-counted
 * wrapper of the core's consumer. A try call is a core call that does not block. include/mpq.h
 * defines token, ticket and extension.
 *
 * I1. Reference counts and flags change only while the GIL is held.
 * I2. Try calls may run with the GIL held. Calls that can sleep or sync release it.
 * I3. A handle's or role's `closing` flag is set under the GIL before the core starts to close it.
 *     No try call starts once the flag is set, so a try call never overlaps a close.
 * I4. A core object is freed only with its last reference. A call that races with a close gets
 *     MPQ_CLOSED and never accesses freed memory. */
#ifndef MPQ_PYTHON_HANDLE_OBJECTS_H
#define MPQ_PYTHON_HANDLE_OBJECTS_H

#include "python/support/state.h"

/* A reference-counted wrapper of the core's queue, shared by a Queue and its consumers. */
struct handle {
    size_t references;
    struct mpq_queue *queue;
    /* The statistics and options at the time of close(), which a closed handle continues to
     * report. */
    struct mpq_stats last;
    struct mpq_options last_options;
    bool closing; /* set before the core starts to close the queue */
    /* NULL, or the FieldCipher that encrypts deduplication keys and failure reasons. It must not
     * refer back to the Queue. */
    PyObject *cipher;
    bool close_in_progress;
    /* Nonzero if a signal handler called close() during a blocking call. The value is the
     * thread_key() of the interrupted thread, which performs the close in waiter_end(). */
    uint64_t close_deferred_by;
    size_t waiters; /* the number of blocking calls in progress, in all threads */
    /* A linked list of all Items, for items_refund(). The list owns no references. */
    struct item_object *items;
    struct reserved_object *batches; /* a linked list of all Reserved objects; owns no references */
    struct read_link **reads; /* NULL, or the hash table of Items in checks/put_retry.c */
    struct state *state;
};

/* A reference-counted wrapper of the core's consumer, shared by a Consumer and its items. */
struct role {
    size_t references;
    struct mpq_consumer *consumer;
    struct handle *handle;
    struct state *state;
    /* Set when the consumer starts to close. Closing the queue sets only handle->closing, so use
     * role_check(), which tests both flags. */
    bool closing;
    size_t users; /* the number of objects and calls that keep the consumer open; see role.c */
    bool auto_closed; /* role_auto_close() has made the acks durable and started the close */
    bool reported_reentry; /* a warning was logged about entering an acked item's `with` block */
    bool reported_closed; /* role_report_closed() has been called since the consumer closed */
    uint64_t loop_seq; /* the seq in the last warning about a reserve-and-release loop, or 0 */
};

struct queue_object {
    PyObject_HEAD struct handle *handle; /* NULL before __init__ */
    struct state *state;
    PyObject *encode; /* NULL, or a callable that converts a value to a body */
    PyObject *decode; /* NULL, or the Decoder that converts a body to a value */
    PyObject *tasks; /* NULL, or the FastTasks object that holds the fast path state of get() */
};

struct consumer_object {
    PyObject_HEAD struct role *role; /* NULL before __init__ */
    struct state *state;
    PyObject *queue;
    /* optional callback that receives Corrupt errors, which are then not raised */
    PyObject *on_loss;
    PyTypeObject *items; /* the class of delivered items; derives from TypedItem if `typed` */
    PyObject *pending; /* NULL, or a saved Corrupt error that the next reserve raises */
    /* The size of the last _reserve_buffer() result, used as the next buffer's initial size. */
    size_t batch_bytes;
    /* The earliest time at which a waiting reserve next calls Queue._reserve_blocked() to check
     * whether it is stuck. */
    uint64_t stall_check_ns;
    char views;
    char opening; /* __init__ is waiting for the role with the GIL released */
    char typed; /* whether the queue's Decoder converts bodies to values */
};

/* Counters that a `with` block reads on entry and compares on exit. For example, if `interrupts`
 * has increased, the block caught Ctrl-C and must not ack. See python/checks/block_events.c. */
struct block_events {
    int cancellations; /* the value of Task.cancelling(), or 0 outside an asyncio task */
    unsigned interrupts; /* interrupts_count(): signals such as Ctrl-C so far */
    unsigned long long puts; /* `puts_started`: operations so far that must precede an ack */
    unsigned long long block; /* the serial number of the `with` block; 0 outside an event loop */
    size_t exception; /* the id() of the exception being handled, or 0 if there is none */
};

struct item_object {
    PyObject_HEAD struct role *role;
    /* Links in the list handle->items. `link` is the address of the pointer to this item. */
    struct item_object *next, **link;
    PyObject *body;
    PyObject *ext; /* NULL or bytes: the frame's extension */
    /* Optional callback, called with the seq if the item is deallocated while in flight. It returns
     * true if the consumer's iterator will report the unsettled item, which suppresses the usual
     * RuntimeWarning. */
    PyObject *on_drop;
    /* NULL, or a set that Python code uses to reject a repeated operation within this delivery:
     * - mpqueue.pipeline adds an entry for each output item that it puts. It rejects a second
     *   output with the same destination queue and `part` argument.
     * - mpqueue.inbox adds an entry for each once() block. It rejects a second block that uses the
     *   same table. */
    PyObject *outputs;
    PyObject *headers; /* NULL until Item.headers is read */
    /* NULL, or an object that identifies the application's latest read of this item.
     * _core/retries.py uses it to tell whether a thread or task has since moved on to another
     * item. */
    PyObject *read_id;
    struct read_link *read_links; /* the item's entries in handle->reads; set when read_id is set */
    uint64_t seq, epoch, origin_seq, enqueued_at, token;
    uint32_t attempts;
    uint32_t blocks; /* the number of open `with` blocks; only the outermost one acks */
    /* The event counters at the start of the outermost `with` block. Until a block is entered, only
     * two of them are set:
     * - `interrupts` is the value of interrupts_count() when the item was delivered.
     * - `puts` is the value of `puts_started` when the application first read the item. Until that
     *   read, it is the value when the item was delivered. */
    struct block_events entered;
    unsigned signals; /* how often SIGINT or SIGTERM had been handled when the item was delivered */
    char settled;
    char started; /* the application has read the item's content or entered its `with` block */
    char used; /* the application has started the item, or has read its `id` or `seq` */
    char waiting; /* the stored attempt count omits this delivery; see item_note_waiting() */
    /* Set if a `with` block must not ack the item. The application has called extend_lease(0), or
     * has tried to nack, release, requeue or dead-letter the item, perhaps without success. */
    char rejected;
    /* Set once an ack has succeeded. A repeated ack then succeeds too, even if the core would
     * reject its token as stale. */
    char acked;
    char single; /* the item was reserved alone, not by reserve_many() */
    char lost; /* this delivery is known to have ended because its lease expired */
    /* Acks are refused because the item's Inbox.once() transaction is still open. */
    char ack_refused;
    char refusals; /* how often entering the `with` block failed; see block_throttle_retry() */
    char uses_role; /* The item keeps the consumer open; it is counted in role->users. */
};

/* Returns the value of the item's extension entry of the given type, or NULL if it has none. */
static inline const uint8_t *item_ext_find(const struct item_object *item, uint16_t type,
                                           size_t *length)
{
    return item->ext ? mpq_extension_find((const uint8_t *)PyBytes_AsString(item->ext),
                                          (size_t)PyBytes_Size(item->ext), type, length)
                     : nullptr;
}

#endif
