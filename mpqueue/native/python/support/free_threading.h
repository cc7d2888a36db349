/* free_threading.h - The module lock, which replaces the GIL on free-threaded Python. */
#ifndef MPQ_PYTHON_SUPPORT_FREE_THREADING_H
#define MPQ_PYTHON_SUPPORT_FREE_THREADING_H

#include "python/support/cpython.h"

#if FREE_THREADED
struct section {
    PyCriticalSection python;
    PyMutex unshared;
    bool was_held;
};
void section_begin_unlocked(struct section *section);
void section_end(struct section *section);
/* Replaces each function in a method table with a wrapper that holds the module lock. A second call
 * for the same table has no effect. */
int methods_add_lock(PyMethodDef *methods);
/* Like methods_add_lock(), for the methods, attributes and slots of a type. */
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

#endif
