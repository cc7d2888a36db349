/* module.h - what the files of the binding share. They alone include Python.h.
 *
 * Owns: reference-counted C handles under the Python objects, argument tables, waiting without the
 * interpreter lock. Never: touches a shared byte; that is the core's.
 *
 * I1  Reference counts and flags here change only with the interpreter lock held.
 * I2  `try` calls of the core run with that lock held; whatever may sleep or sync runs without it.
 * I3  `closing` is set, with the interpreter lock held, before the core's close begins, and nothing
 *     calls the core with that lock held once it is set: a try call never meets a close under way.
 * I4  A core handle is freed by whoever drops its last reference, so a call in another thread,
 *     which holds one through its object, never sees freed memory; after close it sees MPQ_CLOSED.
 */
#ifndef MPQ_PYTHON_MODULE_H
#define MPQ_PYTHON_MODULE_H

#ifndef Py_LIMITED_API
#define Py_LIMITED_API 0x030B0000
#endif
#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <structmember.h>

#include <stdio.h>
#include <string.h>

#include "include/mpq.h"

#define EXTENSION_MAX 61440u /* of what is put; the rest of a u16 is for what a move adds */
#define LIKELY(x) __builtin_expect(!!(x), 1)
#define UNLIKELY(x) __builtin_expect(!!(x), 0)

#define FOREVER UINT64_MAX
#define ARGUMENTS_MAX 7
#define DELAY_ENTRY 16u /* bytes of a due time in an extension */
#define SMALL_BYTES 512 /* items up to this go by way of the stack */
#define GIL_BYTES 65536u /* copying more than this is done without the interpreter lock */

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
    SIGNATURES
};

#define FREE_LIST_MAX 256

struct state {
    PyObject *make_error; /* mpqueue.exceptions._from_native */
    PyTypeObject *queue_type, *consumer_type, *item_type, *typed_item_type, *view_type;
    PyTypeObject *reserved_type;
    PyObject *names[SIGNATURES][ARGUMENTS_MAX]; /* interned argument names */
    PyObject *raise, *drop; /* interned values of on_full */
    PyObject
        *free_list[FREE_LIST_MAX]; /* memory of dead Items: new ones come as soon, or a batch */
    unsigned free_count;
};

/* The core's queue, shared by the Queue object and the roles opened on it. */
struct handle {
    size_t references;
    struct mpq_queue *queue;
    struct mpq_stats last; /* snapshots taken when close began */
    struct mpq_options last_options;
    bool closing; /* I3 */
    PyObject *cipher; /* NULL or a FieldCipher, which must not refer back to the queue */
    bool close_in_progress, close_deferred; /* see waiter_end */
    struct state *state;
};

/* The core's consumer, shared by the Consumer object and its items. */
struct role {
    size_t references;
    struct mpq_consumer *consumer;
    struct handle *handle;
    struct state *state;
    bool closing; /* I3; the handle's counts too */
    bool close_deferred; /* see waiter_end */
};

struct queue_object {
    PyObject_HEAD struct handle *handle; /* NULL before __init__ */
    struct state *state;
    PyObject *encode; /* NULL or a callable: what is put -> bytes-like */
    PyObject *decode; /* NULL or a callable: TypedItem -> its value */
};

struct consumer_object {
    PyObject_HEAD struct role *role; /* NULL before __init__ */
    struct state *state;
    PyObject *queue;
    PyObject *on_loss; /* NULL or a callable that gets each Corrupt instead of it being raised */
    PyTypeObject *items; /* Item or a subclass; of TypedItem when typed */
    PyObject *pending; /* NULL or an exception that the next reserve raises */
    size_t batch_bytes; /* what the last reserve_buffer took: room that the next one begins with */
    char views;
    char opening; /* __init__ waits for the role, without the interpreter lock */
    char typed; /* items are decoded by the queue's hook */
};

struct item_object {
    PyObject_HEAD struct role *role;
    PyObject *body;
    PyObject *ext; /* NULL or bytes: the frame's extension */
    PyObject *on_drop; /* NULL or a callable: seq -> whether a loop reports the drop */
    uint64_t seq, epoch, origin_seq, enqueued_at, token;
    uint32_t attempts;
    char settled;
    char rejected; /* The caller nacked, released, requeued or dead-lettered the item. */
    char acked; /* here: what the core has forgotten since is a repeat, not stale */
};

struct typed_object {
    struct item_object item;
    PyObject *decode; /* a callable: this item -> its value */
    PyObject *value; /* NULL until it was decoded */
};

/* Many hand-outs without an Item each. Those of a run have consecutive seqs and tokens. */
struct reserved_object {
    PyObject_HEAD struct role *role;
    PyObject *data; /* of a batch a bytearray, of a run bytes or a View */
    struct reserved_entry {
        uint64_t seq, token, end; /* end: of its body in data */
    } *entries; /* NULL: a run */
    uint8_t *done; /* NULL, or for each one whether it was settled here */
    uint64_t seq, token, stride; /* of a run */
    size_t length; /* of each body of a run */
    size_t count, capacity; /* marks in use, and allocated */
    size_t used; /* bytes of bodies in a batch */
    char settled; /* the batch was settled as a whole */
    char rejected; /* a nack had invalid arguments, so it is unknown which items may be acked */
};

/* ---- module.c */

struct state *state_of(PyTypeObject *type);
/* Sorts the arguments of a METH_FASTCALL|METH_KEYWORDS call into out[]; NULL where not given. */
int arguments_parse(struct state *state, enum signature_index index, PyObject *const *args,
                    Py_ssize_t nargs, PyObject *kwnames, PyObject **out);
/* None or absent = FOREVER, else nanoseconds; ValueError when negative or not a number. */
int timeout_parse(PyObject *object, uint64_t *timeout_ns);
/* A whole number from 0 to 2**64 - 1; ValueError names it. */
int number_parse(PyObject *object, const char *name, uint64_t *number);
int flag_parse(PyObject *object, bool *flag);
uint64_t deadline_after(uint64_t timeout_ns);
/* A new exception for a status, or NULL with another one set. */
PyObject *error_create(struct state *state, mpq_status status, const struct mpq_error *error);
/* Sets it; always NULL. MPQ_INTERRUPTED leaves what the signal handler raised. */
PyObject *error_raise(struct state *state, mpq_status status, const struct mpq_error *error);
/* ... of a call that settles an item: with its consumer a hand-out has ended, too. */
PyObject *error_raise_item(struct state *state, mpq_status status, const struct mpq_error *error);

/* These exceptions are not failures of an item, so no backoff applies to them. */
static inline bool is_exit_request(PyObject *type)
{
    return PyErr_GivenExceptionMatches(type, PyExc_KeyboardInterrupt) ||
           PyErr_GivenExceptionMatches(type, PyExc_SystemExit);
}

void uuid_text(const uint8_t *uuid, char text[33]);

/* A core call without the interpreter lock whose check() runs Python's signal handlers. A handler
 * may close what the call works on; the core's close would wait for the call to leave, and the call
 * for the handler. So it is put off: the call ends with Closed, and waiter_end closes. */
struct waiter {
    PyThreadState *thread;
    struct mpq_call call;
    struct handle *handle; /* NULL: of none */
    struct role *role; /* NULL: not one of a consumer */
    PyObject *producer; /* the Queue of a put without a timeout, otherwise NULL */
    struct waiter *outer; /* of this thread, which runs a handler inside it */
};
void waiter_begin(struct waiter *waiter, struct handle *handle, struct role *role,
                  uint64_t deadline_ns);
/* For a put. Without a deadline, it calls Queue._put_blocked(), which may raise, while it waits. */
void waiter_begin_put(struct waiter *waiter, struct queue_object *queue, uint64_t deadline_ns);
/* The status, or MPQ_INTERRUPTED when a handler raised during work that the core does not need. */
mpq_status waiter_end(struct waiter *waiter, mpq_status status);
/* Before calls that only look: in a forked child the first one joins, and may have to wait. -1: a
 * signal handler raised. */
int handle_join(struct handle *handle);
/* Does this thread run a handler inside a call on that handle, or role? */
bool waiter_is_active(const struct handle *handle, const struct role *role);

/* ---- options.c */

struct field {
    const char *name;
    size_t offset;
    unsigned size;
    uint32_t given; /* MPQ_GIVEN_*, for options */
};
PyObject *fields_dict(const struct field *fields, size_t count, const void *from);
/* Takes over the reference to value, which may be NULL with an exception set. */
int dict_add(PyObject *dict, const char *name, PyObject *value);
PyObject *numbers_tuple(const uint64_t *numbers, size_t count);
PyObject *options_dict(const struct mpq_options *options);
/* *given gets what the dict has. -1 with an exception that names the option. */
int options_set(PyObject *dict, struct mpq_options *options, uint32_t *given);

/* ---- queue.c */

extern PyType_Spec queue_spec;
void handle_release(struct handle *handle);
/* Hands events worth a WARNING to the object's _report_events. What that raises is not the
 * caller's business: it is printed as unraisable. */
void events_report(struct queue_object *queue);
/* NULL with Closed set once close began, and before __init__ ran. */
struct handle *handle_if_open(struct queue_object *queue);

/* ---- put.c: METH_FASTCALL | METH_KEYWORDS methods of Queue */

PyObject *queue_put(PyObject *object, PyObject *const *args, Py_ssize_t nargs, PyObject *kwnames);
PyObject *queue_put_nowait(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                           PyObject *kwnames);
PyObject *queue_put_many(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                         PyObject *kwnames);
/* put_many of what is encoded already. */
PyObject *queue_put_encoded(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                            PyObject *kwnames);
/* A put in its two parts, for event loops; the first takes what is encoded already. */
PyObject *queue_claim(PyObject *object, PyObject *args);
PyObject *queue_await_flush(PyObject *object, PyObject *number);

/* Waits for what the policy promises. */
mpq_status flush_wait(struct queue_object *self, uint64_t ticket, struct mpq_error *error);
/* Raises what is set, which did not come from the core, and says by it what went in before. */
PyObject *raise_with_accepted(uint64_t accepted);
PyObject *module_body_of(PyObject *module, PyObject *object);
/* Adds to the error of a put_many in parts how much of it went in before. */
void error_set_accepted(mpq_status status, struct mpq_error *error, uint32_t done, uint32_t count);

struct put_batch { /* the items of one put_many */
    PyObject *objects; /* a tuple; keeps the bytes alive */
    struct mpq_item_in *in;
    Py_buffer *views; /* NULL while every object is exact bytes */
    uint32_t count;
    uint64_t bytes;
    uint8_t delay[DELAY_ENTRY]; /* what the extension of each begins with, where it is put off */
    uint8_t *delays; /* ... by a time of its own, else NULL */
};

PyObject *batch_put_atomic(struct queue_object *self, struct put_batch *bundle, uint64_t timeout);
/* As many batches as needed. What went in before an error stays in; the exception says how much. */
PyObject *batch_put_split(struct queue_object *self, struct put_batch *bundle, uint64_t timeout);

/* ---- put_dedup.c */

/* Adds a key to an extension, which PyMem_Malloc made, or none; -1 with an exception set. */
int dedup_key_append(const struct handle *handle, PyObject *key, uint8_t **ext,
                     uint16_t *ext_length);
/* The first part of a put of one item with a key in its extension. may_wait false: a try call. */
mpq_status dedup_claim(struct queue_object *self, const struct mpq_item_in *in, uint64_t timeout,
                       bool may_wait, uint64_t *seq, bool *duplicate, uint64_t *ticket,
                       struct mpq_error *error);
/* Raises what a put with that key raises for it. */
PyObject *queue_check_key(PyObject *object, PyObject *key);
PyObject *item_get_key(PyObject *item, void *closure);
/* A list with the seq of every item; not atomic: in as many batches as needed. */
PyObject *batch_put_dedup(struct queue_object *self, struct put_batch *bundle, PyObject *key_list,
                          bool atomic, uint64_t timeout);

/* ---- delay.c */

#define DELAY_MAX_NS 1000000000000000000ull
#define DELAY_FROM_BACKOFF UINT64_MAX /* item_nack: as the option says */
/* Every item of it is put off; nothing where delay_ns is 0. */
void batch_set_delay(struct put_batch *bundle, uint64_t delay_ns);
/* ... each by its own of a tuple. -1 with an exception set. */
int batch_set_delays(struct put_batch *bundle, PyObject *tuple);
/* Seconds from 0 to 1e9; ValueError. NULL and None are `otherwise`. */
int delay_parse(PyObject *object, uint64_t otherwise, uint64_t *delay_ns);
/* Adds a due time to an extension, which PyMem_Malloc made, or none; nothing where delay_ns is 0.
 */
int delay_append(uint64_t delay_ns, uint8_t **ext, struct mpq_item_in *in);
PyObject *consumer_requeue(PyObject *object, PyObject *one);
PyObject *consumer_next_delay(PyObject *object, PyObject *ignored);
PyObject *consumer_peek_many(PyObject *object, PyObject *number);
PyObject *consumer_discard_until(PyObject *object, PyObject *number);

/* ---- put_imported.c */

/* Adds what is known of an item that was put before: (origin, enqueued_at, not_before, attempts,
 * history), as the format has them; b"" and 0 are unknown. The last of the appends. */
int imported_metadata_append(PyObject *past, uint8_t **ext, struct mpq_item_in *in);

/* ---- headers.c: the user's headers as an extension entry, and back */

/* Allocates *ext with PyMem_Malloc; NULL and 0 for an empty mapping. */
int headers_encode(PyObject *headers, uint8_t **ext, uint16_t *ext_length);
PyObject *headers_decode(const uint8_t *ext, size_t ext_length);

/* ---- encryption_keys.c: which keys a queue's items are encrypted with */

PyObject *module_read_meta(PyObject *module, PyObject *path);
PyObject *queue_encryption_keys(PyObject *object, PyObject *ignored);
PyObject *queue_add_encryption_key(PyObject *object, PyObject *args);

/* ---- role.c */

void role_destroy(struct role *role);
static inline void role_release(struct role *role)
{
    if (role && UNLIKELY(--role->references == 0))
        role_destroy(role);
}
/* MPQ_CLOSED, with *error filled unless it is NULL, once close began; else MPQ_OK. */
mpq_status role_check(const struct role *role, struct mpq_error *error);
/* The role while it may be used, else NULL with Closed set. */
struct role *role_of(struct consumer_object *consumer);
PyObject *consumer_fileno(PyObject *object, PyObject *ignored);

/* ---- loss.c */

/* A loss: told to on_loss, kept for the next call, or raised. -1 with an exception set. */
int loss_report(struct consumer_object *self, const struct mpq_error *error, bool keep);
/* -1 with what an earlier call has kept. */
int loss_raise(struct consumer_object *self);
PyObject *consumer_report_losses(PyObject *object, PyObject *ignored);

/* ---- lease.c */

PyObject *item_extend_lease(PyObject *object, PyObject *seconds);

/* ---- dead_letter.c: METH_FASTCALL | METH_KEYWORDS methods of Item, and one of Consumer */

PyObject *item_method_nack(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                           PyObject *kwnames);
PyObject *item_method_dead_letter(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                                  PyObject *kwnames);
PyObject *consumer_nack(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                        PyObject *kwnames);
PyObject *consumer_redrive(PyObject *object, PyObject *args);
PyObject *consumer_redrive_skip(PyObject *object, PyObject *one);
/* An exception leaves the block of an item: its text is kept for a dead letter. Raises nothing. */
void item_record_failure(struct item_object *item, PyObject *type, PyObject *value);
/* What a dead letter may say of that exception, as bytes. NULL, without an exception: nothing, or
 * the queue keeps none. */
PyObject *failure_text(const struct role *role, PyObject *type, PyObject *value);

/* ---- reserve_many.c, array.c */

PyObject *consumer_reserve_many(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                                PyObject *kwnames);
PyObject *consumer_reserve_buffer(PyObject *object, PyObject *args);
PyObject *consumer_reserve_run(PyObject *object, PyObject *args);
/* put_many of equal parts of one buffer. */
PyObject *queue_put_rows(PyObject *object, PyObject *args);

/* ---- reserved.c */

extern PyType_Spec reserved_spec;
/* Empty, of that subclass of Reserved. */
struct reserved_object *reserved_new(struct consumer_object *consumer, PyObject *type);
/* It is to take items into a buffer that begins with so many bytes. -1 with an exception set. */
int reserved_begin(struct reserved_object *self, size_t bytes);
/* Where the core may copy the next items to; then reserved_add takes them over, also when it fails:
 * then those that are not in are ready again. */
struct mpq_buffer reserved_buffer(struct reserved_object *self);
int reserved_add(struct reserved_object *self, struct mpq_item *items, uint32_t taken);
/* Nothing is added any more. Returns how many bytes it has. */
size_t reserved_end(struct reserved_object *self);
/* Gives back what is in hand, without a warning. */
void reserved_unreserve(struct reserved_object *self);

/* ---- consumer.c, item.c */

/* One slice of waiting for items. 1: try again; 0: time is up; -1: an exception is set. */
int wait_for_items(struct consumer_object *self, uint64_t deadline);
extern PyType_Spec consumer_spec;
extern PyType_Spec item_spec;
extern PyType_Spec typed_item_spec;
extern PyType_Spec view_spec;
/* Wraps what the core handed out and takes over item->segment, also when it fails: then the item
 * is ready again. A peeked item is settled from the start and never a view. NULL without an
 * exception: somebody settled it before its bytes were copied; look again. body: NULL, or the
 * bytes that the core has filled. */
PyObject *item_wrap(struct consumer_object *consumer, const struct mpq_item *item, PyObject *body,
                    bool peeked);
/* Its body over the segment: an exporter, or a copy where no mapping can be had. */
PyObject *item_exporter(struct state *state, struct role *role, const struct mpq_item *item);
/* Nobody has settled it, or closed the consumer, since it was handed out: what was copied or mapped
 * is its own. False without an exception: somebody did; look again. */
bool item_intact(struct role *role, const struct mpq_item *item);
/* Gives an item of a failed call back without a warning. */
void item_unreserve(struct item_object *item);
/* The item as one of this consumer's, or NULL: TypeError, or StaleItem for another's. */
struct item_object *item_check_owner(struct consumer_object *self, PyObject *object);
/* Makes the value of a TypedItem unless it is there; -1 with what its decoder raised. */
int typed_decode(struct typed_object *typed);
/* -1 with an exception set. Acks are synced where the policy or the caller wants it. */
PyObject *item_get_id(PyObject *item, void *closure);
int item_ack(struct item_object *item, bool durable);
int item_nack(struct item_object *item, uint64_t delay_ns);
int role_sync(struct role *role, bool durable);

#endif
