/* free_threading.c - The module lock, which replaces the GIL on free-threaded Python.
 *
 * The lock is a critical section on one mutex. Like the GIL, it is released by PyEval_SaveThread()
 * and whenever the thread blocks in Python, so it cannot cause a deadlock. When the module is
 * imported, every function in its method, attribute and slot tables is replaced by a wrapper that
 * holds the lock. The other files therefore need no locking code.
 *
 * I1. Every call from Python into the extension holds the lock, except tp_traverse, which runs
 *     while all other threads are stopped.
 * I2. The import fails if a table contains a function that has no wrapper. */
#include "python/support/free_threading.h"

#include "python/support/error.h"

#if FREE_THREADED
#include <pthread.h>

/* ---- the lock -------------------------------------------------------------------------------- */

static PyMutex mutex;
static thread_local bool held; /* whether this thread's innermost critical section locks `mutex` */

static void section_begin(struct section *section, bool lock)
{
    section->unshared = (PyMutex){};
    section->was_held = held;
    /* Do not lock during finalization. No other thread runs then, and a daemon thread may have been
     * stopped forever while it owned the mutex. */
    held = lock && !Py_IsFinalizing();
    PyCriticalSection_BeginMutex(&section->python, held ? &mutex : &section->unshared);
}

void section_end(struct section *section)
{
    PyCriticalSection_End(&section->python);
    held = section->was_held;
}

void section_begin_unlocked(struct section *section)
{
    /* Release the module lock by beginning a critical section on a private mutex, and then
     * detaching and reattaching the thread state. Detaching releases the mutexes of all critical
     * sections, and attaching reacquires only the innermost one, which is the private mutex. */
    section_begin(section, false);
    PyEval_RestoreThread(PyEval_SaveThread());
}

/* Runs in a forked child. Unless the forking thread holds the module lock, resets the mutex,
 * because its owner may be a thread that does not exist in the child. */
static void reset_in_child(void)
{
    if (!held)
        mutex = (PyMutex){};
}

static void register_fork_handler(void)
{
    (void)pthread_atfork(nullptr, nullptr, reset_in_child);
}

/* ---- wrappers -------------------------------------------------------------------------------- */

typedef void (*function)(void);

/* Python passes no user data to a method or slot function, so a shared wrapper could not tell which
 * function to call. Each function therefore needs its own wrapper. A pool holds the wrappers for
 * functions of one signature. wrappers[i] calls targets[i]. */
struct pool {
    const function *wrappers;
    function *targets;
    size_t size;
};

/* clang-format off */
#define TIMES_8(X, n, ...) \
    X(n##0, __VA_ARGS__) X(n##1, __VA_ARGS__) X(n##2, __VA_ARGS__) X(n##3, __VA_ARGS__) \
    X(n##4, __VA_ARGS__) X(n##5, __VA_ARGS__) X(n##6, __VA_ARGS__) X(n##7, __VA_ARGS__)
#define TIMES_32(X, n, ...) \
    TIMES_8(X, n##0, __VA_ARGS__) TIMES_8(X, n##1, __VA_ARGS__) \
    TIMES_8(X, n##2, __VA_ARGS__) TIMES_8(X, n##3, __VA_ARGS__)
#define TIMES_64(X, n, ...) \
    TIMES_32(X, n, __VA_ARGS__) TIMES_8(X, n##4, __VA_ARGS__) TIMES_8(X, n##5, __VA_ARGS__) \
    TIMES_8(X, n##6, __VA_ARGS__) TIMES_8(X, n##7, __VA_ARGS__)
#define TIMES_128(X, n, ...) TIMES_64(X, n##0, __VA_ARGS__) TIMES_64(X, n##1, __VA_ARGS__)

/* Defines the wrapper for element `index` of a pool. The TIMES_* macros build `index` by appending
 * the digits 0 to 7 to a leading 0, so it is an octal constant. */
#define WRAPPER(index, name, result, parameters, arguments) \
    static result name##_##index parameters \
    { \
        struct section section; \
        section_begin(&section, true); \
        result value = ((result (*) parameters)name##_targets[index]) arguments; \
        section_end(&section); \
        return value; \
    }
/* Like WRAPPER, but for tp_dealloc. The wrapper untracks the object before it waits for the lock.
 * Otherwise, the garbage collector could visit the object during the wait, although its
 * deallocation has begun. */
#define DESTRUCTOR(index, name, ...) \
    static void name##_##index(PyObject *object) \
    { \
        if (PyObject_IS_GC(object)) \
            PyObject_GC_UnTrack(object); \
        struct section section; \
        section_begin(&section, true); \
        ((destructor)name##_targets[index])(object); \
        section_end(&section); \
    }
#define ADDRESS(index, name) (function)name##_##index,
#define POOL(name, size, define, ...) \
    static function name##_targets[size]; \
    TIMES_##size(define, 0, name, __VA_ARGS__) \
    static const function name##_wrappers[] = {TIMES_##size(ADDRESS, 0, name)}; \
    static const struct pool name = {name##_wrappers, name##_targets, size}

typedef PyObject *O;
POOL(unary, 8, WRAPPER, O, (O a), (a));
POOL(binary, 128, WRAPPER, O, (O a, O b), (a, b));
POOL(ternary, 32, WRAPPER, O, (O a, O b, O c), (a, b, c));
POOL(fast, 32, WRAPPER, O, (O a, O const *b, Py_ssize_t c), (a, b, c));
POOL(fast_keywords, 32, WRAPPER, O, (O a, O const *b, Py_ssize_t c, O d), (a, b, c, d));
POOL(getters, 128, WRAPPER, O, (O a, void *b), (a, b));
POOL(setters, 32, WRAPPER, int, (O a, O b, void *c), (a, b, c));
POOL(constructors, 8, WRAPPER, O, (PyTypeObject *a, O b, O c), (a, b, c));
POOL(initializers, 8, WRAPPER, int, (O a, O b, O c), (a, b, c));
POOL(inquiries, 32, WRAPPER, int, (O a), (a));
POOL(lengths, 8, WRAPPER, Py_ssize_t, (O a), (a));
POOL(subscripts, 8, WRAPPER, O, (O a, Py_ssize_t b), (a, b));
POOL(exporters, 8, WRAPPER, int, (O a, Py_buffer *b, int c), (a, b, c));
POOL(destructors, 32, DESTRUCTOR, );
/* clang-format on */

/* Replaces the function pointer at `entry` with a wrapper from `pool`. Does nothing if the pointer
 * is NULL or already points to a wrapper. */
static int wrap(const struct pool *pool, void *entry, const char *name)
{
    function target;
    memcpy(&target, entry, sizeof target);
    if (!target)
        return 0;
    for (size_t i = 0; pool && i < pool->size; i++) {
        if (pool->wrappers[i] == target)
            return 0;
        if (!pool->targets[i] || pool->targets[i] == target) {
            pool->targets[i] = target;
            memcpy(entry, &pool->wrappers[i], sizeof target);
            return 0;
        }
    }
    return FAIL(PyExc_SystemError, "%s has no wrapper; add one in free_threading.c", name);
}

static const struct pool *method_pool(int flags)
{
    if (flags & METH_METHOD)
        return nullptr;
    if (flags & METH_FASTCALL)
        return flags & METH_KEYWORDS ? &fast_keywords : &fast;
    return flags & METH_KEYWORDS ? &ternary : &binary;
}

static const struct pool *slot_pool(int slot)
{
    switch (slot) {
    case Py_tp_iter:
    case Py_tp_iternext:
    case Py_tp_repr: return &unary;
    case Py_tp_call:
    case Py_tp_descr_get: return &ternary;
    case Py_tp_new: return &constructors;
    case Py_tp_init: return &initializers;
    case Py_nb_bool:
    case Py_tp_clear: return &inquiries;
    case Py_mp_length:
    case Py_sq_length: return &lengths;
    case Py_sq_item: return &subscripts;
    case Py_bf_getbuffer: return &exporters;
    case Py_tp_dealloc: return &destructors;
    default: return nullptr;
    }
}

int methods_add_lock(PyMethodDef *method)
{
    static pthread_once_t once = PTHREAD_ONCE_INIT;
    (void)pthread_once(&once, register_fork_handler);
    for (; method->ml_name; method++)
        if (wrap(method_pool(method->ml_flags), &method->ml_meth, method->ml_name) < 0)
            return -1;
    return 0;
}

static int attributes_add_lock(PyGetSetDef *attribute)
{
    for (; attribute->name; attribute++)
        if (wrap(&getters, &attribute->get, attribute->name) < 0 ||
            wrap(&setters, &attribute->set, attribute->name) < 0)
            return -1;
    return 0;
}

int spec_add_lock(PyType_Spec *spec)
{
    int result = 0;
    for (PyType_Slot *at = spec->slots; at->slot && result == 0; at++) {
        if (at->slot == Py_tp_methods)
            result = methods_add_lock(at->pfunc);
        else if (at->slot == Py_tp_getset)
            result = attributes_add_lock(at->pfunc);
        else if (at->slot != Py_tp_doc && at->slot != Py_tp_members && at->slot != Py_tp_traverse)
            result = wrap(slot_pool(at->slot), &at->pfunc, spec->name);
    }
    return result;
}
#endif
