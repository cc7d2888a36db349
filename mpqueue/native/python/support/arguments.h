/* arguments.h - Parse the arguments of methods. */
#ifndef MPQ_PYTHON_SUPPORT_ARGUMENTS_H
#define MPQ_PYTHON_SUPPORT_ARGUMENTS_H

#include "python/support/state.h"

/* The function and flags of a PyMethodDef entry that parses with arguments_parse. */
#define FAST(function) (PyCFunction)(void (*)(void))(function), METH_FASTCALL | METH_KEYWORDS

#define FOREVER UINT64_MAX
#define DELAY_MAX_NS 1000000000000000000ull

/* Interns the argument names, the values of on_full, and the other strings in `state`. */
int arguments_intern(struct state *state);
/* Stores the arguments of a METH_FASTCALL | METH_KEYWORDS call in the array `out`, in the order of
 * the signature `index`. The references are borrowed, and an omitted argument is NULL. */
int arguments_parse(struct state *state, enum signature_index index, PyObject *const *args,
                    Py_ssize_t nargs, PyObject *kwnames, PyObject **out);
/* Converts non-negative seconds to nanoseconds. NULL, None and values of 1e9 seconds or more become
 * FOREVER. */
int timeout_parse(PyObject *object, uint64_t *timeout_ns);
/* Like timeout_parse, but for an argument called `name` that cannot be NULL or None. */
int seconds_parse(PyObject *object, const char *name, uint64_t *ns);
/* Parses an unsigned 64-bit integer. `name` is used in the error message. */
int number_parse(PyObject *object, const char *name, uint64_t *number);

/* Returns 1 if `object` is a collections.abc.Mapping, 0 if it is not, or -1 on error. */
int is_mapping(PyObject *object);
int flag_parse(PyObject *object, bool *flag);
uint64_t deadline_after(uint64_t timeout_ns);
/* Converts a delay of between 0 and 1e9 seconds to nanoseconds. If `object` is NULL or None, the
 * result is `otherwise`. */
int delay_parse(PyObject *object, uint64_t otherwise, uint64_t *delay_ns);

#endif
