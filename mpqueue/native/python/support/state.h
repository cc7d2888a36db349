/* state.h - The module state: the types and cached objects of the extension. */
#ifndef MPQ_PYTHON_SUPPORT_STATE_H
#define MPQ_PYTHON_SUPPORT_STATE_H

#include "python/support/cpython.h"

#define ARGUMENTS_MAX 7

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

/* A method that has a fast path. See python/consumer/fast_tasks.c. */
struct fast_state {
    PyMethodDef definition;
    PyObject *doc; /* owns definition.ml_doc */
    /* The Python implementation of the method: the descriptor as stored in its class, and the plain
     * function. */
    PyObject *descriptor, *general;
};

struct state {
    PyObject *make_error; /* mpqueue.exceptions._from_native */
    PyTypeObject *queue_type, *consumer_type, *item_type, *typed_item_type, *view_type;
    PyTypeObject *reserved_type, *tasks_type, *fast_method_type, *batch_loop_type;
    PyObject *names[SIGNATURES][ARGUMENTS_MAX]; /* interned argument names */
    PyObject *raise, *drop; /* the interned strings "raise" and "drop", for on_full */
    PyObject *free_list[FREE_LIST_MAX]; /* deallocated Items, kept for reuse */
    unsigned free_count;
    /* Entering `with item:` normally inspects the calling function for code that would ack too
     * early, such as a `yield` inside the block. This is the code object of the last function that
     * was found to need no inspection, so its blocks skip that step. See
     * python/checks/block_entry.c. */
    PyObject *plain_code;
    struct fast_state fast[FAST_METHODS];
    PyObject *asyncio_name, *back_name; /* the interned strings "asyncio" and "f_back" */
    PyObject *gevent_name; /* the interned string "gevent.monkey" */
    PyObject *running_loop; /* NULL until asyncio is imported, then asyncio._get_running_loop */
    PyObject *record_read, *begin_block, *check_block; /* caches for function_import() */
};

struct state *state_of(PyTypeObject *type);
/* Returns a borrowed reference to a Python function, which is kept in *cache, or NULL on error. */
PyObject *function_import(PyObject **cache, const char *module_name, const char *name);
/* Imports a module and calls one of its functions. `format` is a Py_BuildValue() format for the
 * tuple of arguments, such as "(O)". Returns a new reference, or NULL with an exception set. */
PyObject *function_call(const char *module_name, const char *name, const char *format, ...);
/* The module definition, which state_of() uses to recognize the types of this extension.
 * PyInit__native() sets it. */
extern PyModuleDef *state_definition;

#endif
