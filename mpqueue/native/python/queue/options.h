/* options.h - Convert C structures to dicts, and dicts to queue options, using field tables. */
#ifndef MPQ_PYTHON_QUEUE_OPTIONS_H
#define MPQ_PYTHON_QUEUE_OPTIONS_H

#include "python/support/cpython.h"

struct field {
    const char *name;
    size_t offset;
    unsigned size;
    uint32_t given; /* the option's MPQ_GIVEN_* bit, if this field is a queue option */
};

PyObject *fields_dict(const struct field *fields, size_t count, const void *from);
/* Sets dict[name] to `value` and steals the reference to `value`. Returns -1 if `value` is NULL, so
 * the caller can pass the result of a constructor without checking it. */
int dict_add(PyObject *dict, const char *name, PyObject *value);

PyObject *numbers_tuple(const uint64_t *numbers, size_t count);
PyObject *options_dict(const struct mpq_options *options);
/* Copies a dict into *options and sets the MPQ_GIVEN_* bit of each option that it contains. */
int options_set(PyObject *dict, struct mpq_options *options, uint32_t *given);

#endif
