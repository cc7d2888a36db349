/* module.h - Declarations shared by the files of the C extension.
 *
 * Only these files include Python.h. They leave all changes to shared memory to the core.
 *
 * A handle is a reference-counted wrapper of the core's queue, and a role is a reference-counted
 * wrapper of the core's consumer. A try call is a core call that does not block. include/mpq.h
 * defines token, ticket and extension. Unless noted otherwise, a function fails by returning -1 or
 * NULL with a Python exception set.
 *
 * On free-threaded Python, "the GIL" means the module lock, which free_threading.c adds to every
 * entry of a PyMethodDef, PyGetSetDef or PyType_Slot table. It protects the extension's own fields.
 * It does not protect a list, dict or bytearray that Python code can reach, so do not borrow a
 * reference or a pointer from one. Python reads and writes a PyMemberDef field without the lock, so
 * use a PyGetSetDef for a field that changes while the extension can use it.
 *
 * I1. Reference counts and flags change only while the GIL is held.
 * I2. Try calls may run with the GIL held. Calls that can sleep or sync release it.
 * I3. `closing` is set under the GIL before the core starts to close, and no try call starts
 *     afterward. A try call therefore never overlaps a close.
 * I4. A core object is freed only with its last reference. A call that races with a close gets
 *     MPQ_CLOSED and never accesses freed memory. */
#ifndef MPQ_PYTHON_MODULE_H
#define MPQ_PYTHON_MODULE_H

#include <pyconfig.h>
#ifdef Py_GIL_DISABLED /* Free-threaded Python has no stable ABI. */
#define FREE_THREADED 1
#else
#define FREE_THREADED 0
#ifndef Py_LIMITED_API
#define Py_LIMITED_API 0x030B0000
#endif
#endif
#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <structmember.h>

#include <stdio.h>
#include <string.h>

#include "include/mpq.h"

/* The maximum size in bytes of the extension that a put can build. The length field has 16 bits,
 * and the remaining space is reserved for the metadata that requeuing or dead-lettering adds. */
#define EXTENSION_MAX 61440u
#define LIKELY(x) __builtin_expect(!!(x), 1)
#define UNLIKELY(x) __builtin_expect(!!(x), 0)

/* The function and flags of a PyMethodDef entry that parses with arguments_parse. */
#define FAST(function) (PyCFunction)(void (*)(void))(function), METH_FASTCALL | METH_KEYWORDS

#define FOREVER UINT64_MAX
#define ARGUMENTS_MAX 7
#define DELAY_ENTRY 16u /* size in bytes of the extension entry for a due time */
#define SMALL_BYTES 512 /* items up to this size are copied through the stack */
#define GIL_BYTES 65536u /* larger copies release the GIL */

enum signature_index {
    SIGNATURE_PUT,
    SIGNATURE_PUT_NOWAIT,
    SIGNATURE_PUT_MANY,
    SIGNATURE_RESERVE,
    SIGNATURE_RESERVE_MANY,
    SIGNATURE_ACK,
    SIGNATURE_ACK_MANY,
    SIGNATURE_TAKE,
    SIGNATURE_WAIT,
    SIGNATURE_NACK,
    SIGNATURE_ITEM_ACK,
    SIGNATURE_ITEM_NACK,
    SIGNATURE_ITEM_DEAD_LETTER,
    SIGNATURE_GET,
    SIGNATURES
};

#define FREE_LIST_MAX 256

enum fast_method { FAST_GET, FAST_TASK_DONE, FAST_METHODS };

/* A method that has a fast path. See fast_tasks.c. */
struct fast_state {
    PyMethodDef definition;
    PyObject *doc; /* owns definition.ml_doc */
    PyObject *descriptor, *general; /* the Python method as stored in its class, and its function */
};

struct state {
    PyObject *make_error; /* mpqueue.exceptions._from_native */
    PyTypeObject *queue_type, *consumer_type, *item_type, *typed_item_type, *view_type;
    PyTypeObject *reserved_type, *tasks_type, *fast_method_type;
    PyObject *names[SIGNATURES][ARGUMENTS_MAX]; /* interned argument names */
    PyObject *raise, *drop; /* interned values of on_full */
    PyObject *free_list[FREE_LIST_MAX]; /* deallocated Items, kept for reuse */
    unsigned free_count;
    /* Caches the code object of the last function that entered a `with` block and needed no check
     * for a yield. See yield_check.c. */
    PyObject *plain_code;
    struct fast_state fast[FAST_METHODS];
    PyObject *asyncio_name, *back_name; /* the interned strings "asyncio" and "f_back" */
    PyObject *gevent_name; /* the interned string "gevent.monkey" */
    PyObject *running_loop; /* NULL until asyncio is imported, then asyncio._get_running_loop */
    PyObject *record_read, *begin_block; /* caches for function_import() */
};

/* A reference-counted wrapper of the core's queue, shared by a Queue and its consumers. */
struct handle {
    size_t references;
    struct mpq_queue *queue;
    /* The statistics and options at the time of close(), which a closed handle continues to
     * report. */
    struct mpq_stats last;
    struct mpq_options last_options;
    bool closing; /* set before the core starts to close the queue */
    PyObject *cipher; /* NULL or a FieldCipher, which must not refer back to the queue */
    /* close_deferred is set if a signal handler called close() during a blocking call. waiter_end()
     * then performs the close. */
    bool close_in_progress, close_deferred;
    /* A linked list of all Items, for items_refund(). The list owns no references. */
    struct item_object *items;
    struct reserved_object *batches; /* a similar list of all batches */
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
    bool close_deferred; /* A signal handler called close(), and waiter_end() will perform it. */
};

struct queue_object {
    PyObject_HEAD struct handle *handle; /* NULL before __init__ */
    struct state *state;
    PyObject *encode; /* NULL, or a callable that converts a value to a body */
    PyObject *decode; /* NULL, or a callable that returns the value of a TypedItem */
    PyObject *tasks; /* NULL, or the FastTasks object behind get() */
};

struct consumer_object {
    PyObject_HEAD struct role *role; /* NULL before __init__ */
    struct state *state;
    PyObject *queue;
    /* optional callback that receives Corrupt errors, which are then not raised */
    PyObject *on_loss;
    PyTypeObject *items; /* the class of delivered items; derives from TypedItem if `typed` */
    PyObject *pending; /* NULL or an exception that the next reserve raises */
    size_t batch_bytes; /* size of the last reserve_buffer result, used to size the next one */
    char views;
    char opening; /* __init__ is waiting for the role with the GIL released */
    char typed; /* whether items are decoded by the queue's `decode` callable */
};

/* A snapshot of event counters. If one of them increases during a `with` block, the work of the
 * block may be unfinished. See block_events.c. */
struct block_events {
    int cancellations; /* the value of Task.cancelling(), or 0 outside an asyncio task */
    unsigned interrupts; /* the value of interrupts_count() */
    unsigned long long puts; /* the value of `puts_started` */
};

struct item_object {
    PyObject_HEAD struct role *role;
    struct item_object *next, **link; /* in handle->items; `link` points to this item */
    PyObject *body;
    PyObject *ext; /* NULL or bytes: the frame's extension */
    /* Optional callback, called with the seq if the item is deallocated while in flight. It returns
     * true if the consumer's iterator will report the unsettled item. */
    PyObject *on_drop;
    /* NULL, or a set with one entry for each output that mpqueue.pipeline has put while processing
     * this delivery. mpqueue.pipeline uses it to reject a second output with the same destination
     * queue and `part` argument. mpqueue.inbox adds its markers for the same purpose. */
    PyObject *headers; /* NULL until Item.headers is read */
    PyObject *outputs;
    PyObject *read_token; /* NULL, or the latest result of retries.record_read() for this item */
    uint64_t seq, epoch, origin_seq, enqueued_at, token;
    uint32_t attempts;
    uint32_t blocks; /* the number of open `with` blocks; only the outermost one acks */
    /* The counts when the outermost block was entered. Until then, `puts` is the count at the first
     * read of the item, or at its delivery if it is unread. */
    struct block_events entered;
    char settled;
    char started; /* the application has read the item's content or entered its `with` block */
    char rejected; /* the caller tried to nack, release, requeue or dead-letter the item */
    /* Set once an ack has succeeded. A repeated ack then succeeds too, even if the core would
     * reject its token as stale. */
    char acked;
    char ack_refused; /* an inbox has not yet committed the effect of the item */
};

struct typed_object {
    struct item_object item;
    PyObject *decode; /* the queue's mpqueue.codecs.registry.Decoder */
    PyObject *value; /* NULL until the body is decoded */
};

/* A batch of reserved items. It is either a buffer, which holds copies of the bodies, or a run,
 * which refers to adjacent frames in a segment. See reserved.c. */
struct reserved_object {
    PyObject_HEAD struct role *role;
    struct reserved_object *next, **link; /* in handle->batches; `link` points to this batch */
    /* A bytearray if the bodies were copied into a buffer. For a run (see below), bytes or a
     * View. */
    PyObject *data;
    struct reserved_entry {
        uint64_t seq, token, end; /* `end` is the offset in `data` just past the body */
    } *entries; /* NULL for a run */
    uint8_t *done; /* NULL, or a flag per item that is set by ack(which) and nack(which) */
    /* Only for a run, which is a series of adjacent items of equal size: the first seq, the first
     * token, and the bytes per frame. */
    uint64_t seq, token, stride;
    size_t length; /* run only: the size of each body */
    size_t count, capacity; /* number of items, and number of entries allocated */
    size_t used; /* buffer only: the total size of the bodies */
    size_t reached; /* the number of leading items that the application has read one by one */
    struct block_events entered; /* the counts when the `with` block was entered */
    char iterated; /* The application has started a loop over the batch. */
    char settled; /* the batch was settled as a whole */
    char rejected; /* A nack had invalid arguments, so the `with` block must not ack any item. */
};

/* The size of an extension entry: type, length and value, padded to a multiple of 8 bytes. */
#define ENTRY_BYTES(length) ((4u + (size_t)(length) + 7u) & ~(size_t)7u)

/* Writes an extension entry at `at`, unless its value is empty. Returns the address at which to
 * write the next entry. */
static inline uint8_t *entry_write(uint8_t *at, uint16_t type, const void *value, size_t length)
{
    const uint16_t head[2] = {type, (uint16_t)length};
    if (length == 0)
        return at;
    memset(at, 0, ENTRY_BYTES(length));
    memcpy(at, head, sizeof head);
    memcpy(at + sizeof head, value, length);
    return at + ENTRY_BYTES(length);
}

static inline PyObject *range_new(uint64_t first, uint64_t count)
{
    return PyObject_CallFunction((PyObject *)&PyRange_Type, "KK", (unsigned long long)first,
                                 (unsigned long long)(first + count));
}

/* Stores `value`, which may be NULL, and steals the reference. Then releases the old value. */
static inline void field_replace(PyObject **field, PyObject *value)
{
    PyObject *old = *field;
    *field = value;
    Py_XDECREF(old);
}

/* Frees an instance of a heap type and releases its reference to the type. */
static inline void object_free(PyObject *object)
{
    PyTypeObject *type = Py_TYPE(object);
    freefunc release = (freefunc)PyType_GetSlot(type, Py_tp_free);
    release(object);
    Py_DECREF(type);
}

/* Formats a UUID as 32 hex digits and returns `text`. */
static inline const char *uuid_text(const uint8_t *uuid, char text[33])
{
    for (int i = 0; i < 16; i++)
        (void)snprintf(text + 2 * i, 3, "%02x", uuid[i]);
    return text;
}

/* ---- module.c */

struct state *state_of(PyTypeObject *type);
/* Returns the process ID, normally without a system call. */
pid_t current_pid(void);

/* ---- free_threading.c */

#if FREE_THREADED
struct section {
    PyCriticalSection python;
    PyMutex unshared;
    bool was_held;
};
void section_begin_unlocked(struct section *section);
void section_end(struct section *section);
/* These functions wrap every function in a table so that it holds the module lock. They are
 * idempotent. */
int methods_add_lock(PyMethodDef *methods);
int spec_add_lock(PyType_Spec *spec);
#endif

/* Evaluates `call`, which returns an object, without the module lock. Use it to run application
 * code such as a codec in parallel with other threads. The call must not access the extension's
 * fields, and the caller must own references to its arguments. */
#if FREE_THREADED
#define UNLOCKED(call)                                                                             \
    __extension__({                                                                                \
        struct section unlocked;                                                                   \
        section_begin_unlocked(&unlocked);                                                         \
        PyObject *returned = (call);                                                               \
        section_end(&unlocked);                                                                    \
        returned;                                                                                  \
    })
#else
#define UNLOCKED(call) (call)
#endif

/* ---- arguments.c */

/* Interns the argument names, the values of on_full, and the other strings in `state`. */
int arguments_intern(struct state *state);
/* Stores METH_FASTCALL | METH_KEYWORDS arguments in signature order. Omitted ones are NULL. */
int arguments_parse(struct state *state, enum signature_index index, PyObject *const *args,
                    Py_ssize_t nargs, PyObject *kwnames, PyObject **out);
/* Converts non-negative seconds to nanoseconds. NULL, None and values of 1e9 seconds or more become
 * FOREVER. */
int timeout_parse(PyObject *object, uint64_t *timeout_ns);
/* Parses an unsigned 64-bit integer. `name` is used in the error message. */
int number_parse(PyObject *object, const char *name, uint64_t *number);
int flag_parse(PyObject *object, bool *flag);
uint64_t deadline_after(uint64_t timeout_ns);

/* ---- yield_check.c */

/* Raises UnsettledItem if the `with` block that the caller is entering contains a yield. */
int yield_refuse(struct state *state);

/* ---- fast_tasks.c */

extern PyType_Spec tasks_spec;
extern PyType_Spec fast_method_spec;
/* Returns false only if this thread is certainly not running an asyncio event loop. */
bool may_run_loop(struct state *state);
PyObject *queue_set_tasks(PyObject *object, PyObject *tasks);

/* ---- error.c */

/* Returns a new exception object for a status without raising it. */
PyObject *error_create(struct state *state, mpq_status status, const struct mpq_error *error);
/* Raises the exception for a status and returns NULL. For MPQ_INTERRUPTED, the exception that
 * the signal handler raised is kept. */
PyObject *error_raise(struct state *state, mpq_status status, const struct mpq_error *error);
/* Like error_raise, but raises ConsumerGone if the item's consumer is closed or was inherited
 * through fork(). */
PyObject *error_raise_item(struct state *state, mpq_status status, const struct mpq_error *error);
/* Replaces the exception that a codec has raised with the one that `decoder` raises for it. */
void error_raise_decode(PyObject *decoder, PyObject *item);

/* Clears the current exception, if any. In the main thread, an exception that stops the program,
 * such as KeyboardInterrupt, is raised again as soon as the interpreter runs Python code. */
void error_ignore(void);

/* Sets the `accepted` attribute of the current exception and returns NULL. */
PyObject *raise_with_accepted(uint64_t accepted);
/* Appends the number of accepted items to the error message of a non-atomic put_many. */
void error_set_accepted(mpq_status status, struct mpq_error *error, uint32_t done, uint32_t count);
/* Raises the exception for a status with a printf-style message, and returns NULL. */
PyObject *error_format(struct state *state, mpq_status status, const char *format, ...)
    __attribute__((format(printf, 3, 4)));
/* Returns None for MPQ_OK. Otherwise behaves like error_raise. */
PyObject *none_or_raise(struct state *state, mpq_status status, const struct mpq_error *error);

/* These raise an exception and evaluate to -1, for use in functions that return an int. */
#define FAIL(type, ...) (PyErr_Format(type, __VA_ARGS__), -1)
#define FAIL_STATUS(state, status, error) (error_raise(state, status, error), -1)
#define FAIL_NO_MEMORY() (PyErr_NoMemory(), -1)

/* ---- waiter.c */

/* The state of a blocking core call, which releases the GIL and periodically runs Python's signal
 * handlers. A signal handler that closed the queue or consumer would deadlock, because closing
 * waits for the interrupted call. Such a close is therefore deferred: the interrupted call fails
 * with Closed, and waiter_end performs the close. */
struct waiter {
    PyThreadState *thread;
    struct mpq_call call;
    struct handle *handle; /* NULL if the call does not use an open queue */
    struct role *role; /* NULL if the call does not use a consumer */
    /* For a put without a timeout, the Queue whose _put_blocked() method is called while the put
     * waits for space. NULL for any other call. */
    PyObject *producer;
    /* If a signal handler made this call, the call that the signal interrupted. Otherwise NULL. */
    struct waiter *outer;
};
void waiter_begin(struct waiter *waiter, struct handle *handle, struct role *role,
                  uint64_t deadline_ns);
/* Makes a blocking put of `keyed`, or of `in` if `keyed` is NULL. While a put without a deadline
 * waits for space, it periodically calls Queue._put_blocked(), which can raise to end the wait. */
mpq_status put_wait(struct queue_object *self, const struct mpq_item_in *in, uint32_t count,
                    struct mpq_dedup_batch *keyed, uint64_t deadline_ns, uint64_t *first,
                    uint64_t *ticket, struct mpq_error *error);
/* Sets *sleep to a new reference to gevent's sleep function if a wait should use it instead of
 * sleeping in the core, and otherwise to NULL. Returns -1 on error. */
int greenlet_sleeper(struct state *state, uint64_t deadline_ns, PyObject **sleep);
/* Sleeps, for longer in later rounds. Returns 1, 0 if the deadline had passed, or -1 on error. */
int greenlet_sleep(PyObject *sleep, unsigned round, uint64_t deadline_ns);
/* Reacquires the GIL, and performs a deferred close unless this thread is inside another call on
 * the handle. Returns MPQ_INTERRUPTED if a Python exception is set, for example because a signal
 * handler raised one, and otherwise `status`. */
mpq_status waiter_end(struct waiter *waiter, mpq_status status);
/* Returns whether this thread is inside a blocking call on the handle, and on `role` if given. */
bool waiter_is_active(const struct handle *handle, const struct role *role);
/* Waits for the flush identified by `ticket`, with the GIL released. */
mpq_status flush_wait(struct queue_object *self, uint64_t ticket, struct mpq_error *error);

/* ---- options.c */

struct field {
    const char *name;
    size_t offset;
    unsigned size;
    uint32_t given; /* for an option, its MPQ_GIVEN_* bit */
};
PyObject *fields_dict(const struct field *fields, size_t count, const void *from);
/* Sets dict[name] to `value` and steals the reference to `value`. Returns -1 if `value` is NULL, so
 * the caller can pass the result of a constructor without checking it. */
int dict_add(PyObject *dict, const char *name, PyObject *value);
PyObject *numbers_tuple(const uint64_t *numbers, size_t count);
PyObject *options_dict(const struct mpq_options *options);
/* Copies a dict into *options and sets the MPQ_GIVEN_* bit of each option that it contains. */
int options_set(PyObject *dict, struct mpq_options *options, uint32_t *given);

/* ---- queue.c */

extern PyType_Spec queue_spec;

/* ---- handle.c */

void handle_release(struct handle *handle);
/* Passes pending events to Queue._report_events for logging. An exception from that method is
 * reported as unraisable so that it does not fail the current operation. Does nothing if a close
 * has started or an exception is already set. */
void events_report(struct queue_object *queue);
/* Returns the handle. Raises Closed before __init__ or once a close has started. */
struct handle *handle_if_open(struct queue_object *queue);
/* Returns the handle even if it is closed. Raises Closed if __init__ has not run. */
struct handle *handle_of(struct queue_object *queue);
/* Checks the control file after values were read from it. Raises and returns false if the file was
 * truncated or overwritten, in which case those values are invalid. */
bool control_is_valid(struct handle *handle);
/* In a forked child, registers the handle as a new member of the queue, with the GIL released.
 * Without this step, the next core call would register the handle and could block while holding the
 * GIL. Fails only if a signal handler raised. */
int handle_join(struct handle *handle);

/* ---- put.c: METH_FASTCALL | METH_KEYWORDS methods of Queue */

PyObject *queue_put(PyObject *object, PyObject *const *args, Py_ssize_t nargs, PyObject *kwnames);
PyObject *queue_put_nowait(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                           PyObject *kwnames);
PyObject *queue_put_many(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                         PyObject *kwnames);
/* Like queue_put_many, for bodies that are already encoded. */
PyObject *queue_put_encoded(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                            PyObject *kwnames);
/* The two phases of a put, for callers such as event loops: publish an encoded body, then wait for
 * its flush. */
PyObject *queue_claim(PyObject *object, PyObject *args);
PyObject *queue_await_flush(PyObject *object, PyObject *number);

PyObject *module_body_of(PyObject *module, PyObject *object);
/* Returns a tuple with an encoded snapshot of each item of a put_many. */
PyObject *module_bodies_of(PyObject *module, PyObject *args);

struct put_batch { /* the items of one put_many */
    PyObject *objects; /* a tuple; keeps the bytes alive */
    struct mpq_item_in *in;
    /* NULL if every object is of type bytes. Otherwise, one Py_buffer for each item. */
    Py_buffer *views;
    uint32_t count;
    uint64_t bytes;
    uint8_t delay[DELAY_ENTRY]; /* the extension entry for a delay shared by all items */
    uint8_t *delays; /* NULL, or a separate due-time extension entry for each item */
};

PyObject *batch_put_atomic(struct queue_object *self, struct put_batch *batch, uint64_t timeout);
/* Puts the items in as many atomic batches as needed, and returns a list with the range of sequence
 * numbers of each batch. After an error, earlier batches stay in the queue and the exception's
 * `accepted` attribute counts their items. */
PyObject *batch_put_split(struct queue_object *self, struct put_batch *batch, uint64_t timeout);

/* ---- put_dedup.c */

/* Appends a deduplication key to *ext, which is NULL or was allocated with PyMem_Malloc. */
int dedup_key_append(struct handle *handle, PyObject *key, uint8_t **ext, uint16_t *ext_length);
/* Publishes one item with a deduplication key, without flushing. If the item is a duplicate,
 * publishes nothing, sets *duplicate, and sets *seq to the seq of the original. Blocks only if
 * `may_wait`. */
mpq_status dedup_claim(struct queue_object *self, const struct mpq_item_in *in, uint64_t timeout,
                       bool may_wait, uint64_t *seq, bool *duplicate, uint64_t *ticket,
                       struct mpq_error *error);
/* Validates a deduplication key as put() would. */
PyObject *queue_check_key(PyObject *object, PyObject *key);
/* Implements put_many(keys=...). Returns a list with the sequence number of each item. */
PyObject *batch_put_dedup(struct queue_object *self, struct put_batch *batch, PyObject *key_list,
                          bool atomic, uint64_t timeout);

/* ---- put_retry.c */

/* Returns the bytes object that Item.key should return, and remembers it so that retry_key_refuse()
 * can recognize it in this thread. If an equal key is already remembered for the same queue, the
 * result is that object. Otherwise it is a new copy of `key`. */
PyObject *retry_key_remember(const struct item_object *item, PyObject *key);
/* These functions raise ValueError and return -1 if the put retries an item but would be discarded
 * as a duplicate of that item. Each one detects one of the cases that put_retry.c lists. */
int retry_key_refuse(struct handle *handle, PyObject *key, PyObject *stored);
int retry_duplicate_check(const struct handle *handle, uint64_t seq, bool delayed, bool others_put);
/* Makes the item the caller's current item if it has a deduplication key. Never raises. */
void retry_read_record(struct item_object *item, bool entering);
int retry_headers_refuse(PyObject *queue, PyObject *body, PyObject *headers);

/* ---- delay.c */

#define DELAY_MAX_NS 1000000000000000000ull
#define DELAY_FROM_BACKOFF UINT64_MAX /* tells item_nack to use the backoff option */
/* Applies one delay to every item. Does nothing if delay_ns is 0. */
void batch_set_delay(struct put_batch *batch, uint64_t delay_ns);
/* Applies a tuple of delays in seconds, one per item. */
int batch_set_delays(struct put_batch *batch, PyObject *tuple);
/* Converts a delay of between 0 and 1e9 seconds to nanoseconds. If `object` is NULL or None, the
 * result is `otherwise`. */
int delay_parse(PyObject *object, uint64_t otherwise, uint64_t *delay_ns);
/* Appends a due time to *ext, which is NULL or was allocated with PyMem_Malloc. Does nothing if
 * delay_ns is 0. */
int delay_append(uint64_t delay_ns, uint8_t **ext, struct mpq_item_in *in);

/* ---- put_imported.c */

/* Appends an imported item's (origin, enqueued_at, not_before, attempts, history) to *ext. The
 * values are in their stored form, with b"" or 0 if unknown. Call this after all other appends. */
int imported_metadata_append(PyObject *metadata, bool import_key, uint8_t **ext,
                             struct mpq_item_in *in);

/* ---- headers.c */

/* Encodes the headers into *ext, which is allocated with PyMem_Malloc. An empty mapping gives NULL
 * and a length of 0. */
int headers_encode(PyObject *headers, uint8_t **ext, uint16_t *ext_length);
PyObject *headers_decode(const uint8_t *ext, size_t ext_length);
PyObject *item_get_headers(PyObject *object, void *closure);
PyObject *item_get_stored_headers(PyObject *object, void *closure);

/* ---- encryption_keys.c */

/* Returns true if the queue's codec encrypts items, whether or not this handle has the key. */
bool handle_is_encrypted(const struct handle *handle);
PyObject *item_get_codec_name(PyObject *object, void *closure);
PyObject *module_read_meta(PyObject *module, PyObject *path);
PyObject *queue_encryption_keys(PyObject *object, PyObject *ignored);
PyObject *queue_add_encryption_key(PyObject *object, PyObject *args);

/* ---- view.c */

/* Returns a View of `body`. Takes over the caller's reference to `segment`, even on failure. */
PyObject *view_new(struct state *state, struct mpq_segment *segment, const uint8_t *body,
                   size_t length);

/* ---- ack.c */

PyObject *consumer_ack(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                       PyObject *kwnames);
PyObject *consumer_ack_many(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                            PyObject *kwnames);
/* Raises UnsettledItem for an item whose `ack_refused` is set, and returns -1. */
int item_refuse_ack(const struct item_object *item);
PyObject *item_get_ack_refused(PyObject *object, void *closure);
int item_set_ack_refused(PyObject *object, PyObject *value, void *closure);
PyObject *consumer_ack_up_to(PyObject *object, PyObject *number);
PyObject *consumer_rewind(PyObject *object, PyObject *ignored);
PyObject *consumer_checkpoint(PyObject *object, PyObject *ignored);
PyObject *consumer_requeue(PyObject *object, PyObject *one);

/* ---- stats.c */

PyObject *queue_stats(PyObject *object, PyObject *ignored);
Py_ssize_t queue_length(PyObject *object);
PyObject *queue_members(PyObject *object, PyObject *ignored);

/* ---- role.c */

void role_destroy(struct role *role);
static inline void role_release(struct role *role)
{
    if (role && UNLIKELY(--role->references == 0))
        role_destroy(role);
}
/* Returns MPQ_CLOSED once a close has started, otherwise MPQ_OK. `error` may be NULL. */
mpq_status role_check(const struct role *role, struct mpq_error *error);
/* Returns the consumer's role, or raises Closed if the consumer is not open. */
struct role *role_of(struct consumer_object *consumer);
/* Consumer._supervise() and Consumer._keep_order(). */
PyObject *consumer_supervise(PyObject *object, PyObject *max_attempts);
PyObject *consumer_keep_order(PyObject *object, PyObject *ignored);
/* Waits until acks are on disk if `durable` or the durability policy requires it. */
int role_sync(struct role *role, bool durable);
/* Casts to an Item. Raises TypeError for other types and StaleItem for another consumer's item. */
struct item_object *item_check_owner(struct consumer_object *self, PyObject *object);
/* Waits for items for a short time with the GIL released, then runs signal handlers. Returns 1 if
 * the caller should try to reserve again, 0 if the deadline has passed, or -1 on error. */
int wait_for_items(struct consumer_object *self, uint64_t deadline);

/* ---- loss.c */

/* Reports a loss by passing a Corrupt error to the on_loss callback. If there is no callback,
 * saves the error for the next reserve if `keep` is true, and otherwise raises it. Returns -1 if
 * this function or the callback raised, and otherwise 0. */
int loss_report(struct consumer_object *self, const struct mpq_error *error, bool keep);
/* Raises the Corrupt error that an earlier loss_report() saved, if there is one. */
int loss_raise(struct consumer_object *self);
PyObject *consumer_report_losses(PyObject *object, PyObject *ignored);

/* ---- lease.c */

PyObject *item_extend_lease(PyObject *object, PyObject *seconds);

/* ---- dead_letter.c */

PyObject *item_method_nack(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                           PyObject *kwnames);
PyObject *item_method_dead_letter(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                                  PyObject *kwnames);
PyObject *consumer_nack(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                        PyObject *kwnames);
PyObject *consumer_redrive(PyObject *object, PyObject *args);
PyObject *consumer_redrive_skip(PyObject *object, PyObject *one);
/* Records the exception that ended a `with item:` block, for a later dead letter. Never raises. */
void item_record_failure(struct item_object *item, PyObject *type, PyObject *value);
/* Formats an exception as the bytes to store in an item's failure history. Returns NULL without
 * raising if the queue does not record failures or the text cannot be built. */
PyObject *failure_text(const struct role *role, PyObject *type, PyObject *value);
int item_nack(struct item_object *item, uint64_t delay_ns);
/* Releases the deduplication key of an item whose last attempt has just failed. Never raises. */
void item_release_key(struct item_object *item);

/* ---- reserve_many.c, array.c */

PyObject *consumer_reserve_many(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                                PyObject *kwnames);
PyObject *consumer_reserve_buffer(PyObject *object, PyObject *args);
PyObject *consumer_reserve_run(PyObject *object, PyObject *args);
PyObject *item_array(PyObject *object, PyObject *args, PyObject *kwargs);
PyObject *queue_put_rows(PyObject *object, PyObject *args);

/* ---- reserved.c */

extern PyType_Spec reserved_spec;
/* Creates an empty batch. `type` must be a subclass of Reserved. */
struct reserved_object *reserved_new(struct consumer_object *consumer, PyObject *type);
/* Allocates the batch's buffer with an initial size of `bytes`. */
int reserved_begin(struct reserved_object *self, size_t bytes);
/* Returns the unused part of the buffer, for the core to copy items into. */
struct mpq_buffer reserved_buffer(struct reserved_object *self);
/* Adds items and releases their segment references. If an item cannot be added because of an error,
 * nacks that item and all later ones and returns -1. Omits an item that another thread resolved
 * during the copy. */
int reserved_add(struct reserved_object *self, struct mpq_item *items, uint32_t taken);
/* Shrinks the buffer to fit its contents and returns its size. */
size_t reserved_end(struct reserved_object *self);
/* Releases the unsettled items to the queue. No attempt is counted and no warning is issued. */
void reserved_unreserve(struct reserved_object *self);
/* The equivalent of items_refund() for batches. The application is always assumed to have started
 * processing a batch, so its items are released only if `shutdown` is true. */
void reserved_refund(struct handle *handle, bool shutdown, bool failed);

/* ---- semaphore.c */

PyObject *module_create_semaphore(PyObject *module, PyObject *args);
PyObject *module_check_semaphore(PyObject *module, PyObject *args);
PyObject *module_unlink_semaphore(PyObject *module, PyObject *args);

/* ---- shutdown.c */

/* Returns true if `error` indicates an orderly shutdown, as the docstring of Item defines it.
 * KeyboardInterrupt and SystemExit are judged by the exception alone, and an instance of Exception
 * is never a shutdown. For any other value, such as a cancellation or NULL, returns whether
 * asyncio.run() is stopping in an orderly way. The Python error indicator must be clear. */
bool is_shutdown(PyObject *error);
PyObject *module_is_shutdown(PyObject *module, PyObject *error);
/* Returns true if the exception `error` may be ending the `with` blocks of several items, so that
 * it cannot be attributed to one of them. Never raises. */
bool is_shared_failure(PyObject *error);
/* Logs a warning if `error` comes from a sys.exit() call that no signal caused. Never raises. */
void exit_report(struct role *role, PyObject *error);
/* Returns the current values of the event counters for this thread and asyncio task. Never
 * raises. */
struct block_events block_events(struct state *state);
/* Checks a `with` block that ended without an exception. `before` holds the event counts from the
 * start of the block. Returns 0 if the block may ack, 1 if it caught Ctrl-C or a cancellation for a
 * shutdown, or -1 with an exception set if a put that it started is unfinished. */
int block_is_unfinished(struct state *state, struct block_events before);
/* The number of Batch.append() calls and asynchronous puts that this process has started. */
extern unsigned long long puts_started;
/* Returns -1 with an exception set if the caller has started a put since `puts_started` had the
 * value `before`, and that put is unfinished. Otherwise returns 0. This runs Python code. */
int refuse_uncommitted(unsigned long long before);
PyObject *module_count_put(PyObject *module, PyObject *ignored);
PyObject *module_puts_started(PyObject *module, PyObject *ignored);
/* Returns a borrowed reference to a Python function, which is kept in *cache, or NULL on error. */
PyObject *function_import(PyObject **cache, const char *module_name, const char *name);

/* Records that the application is reading the item, or entering its `with` block. */
static inline void item_start(struct item_object *item, bool entering)
{
    if (!item->started)
        item->entered.puts = puts_started;
    item->started = 1;
    if (UNLIKELY(item->ext))
        retry_read_record(item, entering);
}

bool is_main_thread(void);
/* Starts counting the signals that interrupt the main thread (see interrupts.c). This may run
 * Python code, but it never raises. It is cheap enough to call for every item. */
void interrupts_watch(void);
/* Returns the number of signals that interrupts_watch() has counted, or 0 if the caller is not the
 * main thread. */
unsigned interrupts_count(void);
/* Returns whether a task that is canceled now is probably being canceled to stop the program:
 * asyncio.run() is stopping, or the program has handled SIGINT or SIGTERM without an exception. */
bool cancellation_is_shutdown(void);
PyObject *module_cancellation_is_shutdown(PyObject *module, PyObject *ignored);
PyObject *module_note_signal(PyObject *module, PyObject *interrupted);
PyObject *module_interrupts(PyObject *module, PyObject *ignored);
/* Call this function just before closing, so that the close does not use up attempts needlessly.
 *
 * During an orderly shutdown, it releases every Item in flight without counting an attempt.
 * Otherwise it releases only the Items whose processing never started. If an Item then remains in
 * flight and this thread is handling an exception, it calls mpq_consumer_set_failed(). It also
 * calls reserved_refund() for the batches. */
void items_refund(struct handle *handle);

static inline void item_link(struct item_object *item)
{
    item->link = &item->role->handle->items;
    if ((item->next = *item->link))
        item->next->link = &item->next;
    *item->link = item;
}

static inline void item_unlink(struct item_object *item)
{
    if ((*item->link = item->next))
        item->next->link = item->link;
}

/* ---- consumer.c, item.c, view.c */

extern PyType_Spec consumer_spec;
extern PyType_Spec item_spec;
extern PyType_Spec typed_item_spec;
extern PyType_Spec view_spec;
/* Reserves and returns the next Item, or None after `timeout` nanoseconds. Unless `range` is NULL,
 * only the items in that range are considered. */
PyObject *item_next(struct consumer_object *self, uint64_t timeout, struct mpq_range *range);
/* Creates an Item and releases item->segment. `body` is NULL or a bytes object that the core has
 * filled. A peeked item is always copied and is created as settled. On failure, returns NULL and
 * nacks the item unless it was peeked. If no exception is set, another thread resolved the item
 * during the copy, and the caller should reserve again. */
PyObject *item_wrap(struct consumer_object *consumer, const struct mpq_item *item, PyObject *body,
                    bool peeked);
/* Returns a View of the body. Returns a copy as bytes instead if the item has no segment or
 * mpq_item_view() provides no mapping. */
PyObject *item_exporter(struct role *role, const struct mpq_item *item);
/* Returns true if a body that was just copied or mapped is still valid. Another thread may have
 * resolved the item in the meantime, allowing its segment to be reused. In that case the result is
 * false without an exception, and the caller should reserve again. The result is false with an
 * exception if the consumer was closed or the control file was overwritten. */
bool item_intact(struct role *role, const struct mpq_item *item);
/* Returns the value of the item's extension entry of the given type, or NULL if it has none. */
static inline const uint8_t *item_ext_find(const struct item_object *item, uint16_t type,
                                           size_t *length)
{
    return item->ext ? mpq_extension_find((const uint8_t *)PyBytes_AsString(item->ext),
                                          (size_t)PyBytes_Size(item->ext), type, length)
                     : NULL;
}

/* Releases an item that was reserved but cannot be passed to the application because of an error.
 * No attempt is counted and no warning is issued. */
void item_unreserve(struct item_object *item);
/* Decodes and caches the value of a TypedItem unless it is already cached. */
int typed_decode(struct typed_object *typed);
int item_ack(struct item_object *item, bool durable);
/* Copies bytes out of a segment. A large copy releases the GIL. */
int body_copy_out(void *to, const uint8_t *from, size_t length);

#endif
