/* headers.h - Convert user headers to and from an entry in a frame's extension. */
#ifndef MPQ_PYTHON_SUPPORT_HEADERS_H
#define MPQ_PYTHON_SUPPORT_HEADERS_H

#include "python/support/cpython.h"

/* Encodes the headers into *ext, which is allocated with PyMem_Malloc. An empty mapping gives NULL
 * and a length of 0. */
int headers_encode(PyObject *headers, uint8_t **ext, uint16_t *ext_length);

PyObject *headers_decode(const uint8_t *ext, size_t ext_length);

#endif
