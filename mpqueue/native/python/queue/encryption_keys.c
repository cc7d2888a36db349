/* encryption_keys.c - Read and add the encryption key records in the meta file.
 *
 * A record holds a key ID and a check value. The check value is used to detect a wrong encryption
 * key.
 *
 * I1. The encryption keys themselves stay in Python and are never passed to the core. */
#include "python/queue/encryption_keys.h"

#include "python/support/arguments.h"
#include "python/support/error.h"
#include "python/handle/handle.h"
#include "python/handle/objects.h"
#include "python/handle/waiter.h"

static PyObject *keys_tuple(const struct mpq_meta_info *info)
{
    PyObject *tuple = PyTuple_New((Py_ssize_t)info->encryption_key_count);
    for (uint32_t i = 0; tuple && i < info->encryption_key_count; i++) {
        const struct mpq_encryption_key *key = &info->encryption_keys[i];
        PyObject *entry = Py_BuildValue("(Iy#)", (unsigned)key->id, (const char *)key->check,
                                        (Py_ssize_t)sizeof key->check);
        if (!entry || PyTuple_SetItem(tuple, (Py_ssize_t)i, entry) < 0)
            Py_CLEAR(tuple);
    }
    return tuple;
}

static PyObject *meta_info_tuple(const struct mpq_meta_info *info)
{
    char uuid[33];
    uuid_text(info->uuid, uuid);
    Py_ssize_t length = (Py_ssize_t)strnlen(info->codec, sizeof info->codec);
    PyObject *codec = PyUnicode_DecodeUTF8(info->codec, length, "replace");
    PyObject *keys = codec ? keys_tuple(info) : nullptr;
    if (!keys) {
        Py_XDECREF(codec);
        return nullptr;
    }
    return Py_BuildValue("(sNNy#)", uuid, codec, keys, (const char *)info->dedup_mask,
                         (Py_ssize_t)sizeof info->dedup_mask);
}

PyObject *module_read_meta(PyObject *module, PyObject *path)
{
    const char *name = PyBytes_AsString(path);
    struct mpq_meta_info info;
    struct mpq_error error;
    if (!name)
        return nullptr;
    mpq_status status = mpq_meta_info_read(name, &info, &error);
    if (status != MPQ_OK)
        return error_raise(PyModule_GetState(module), status, &error);
    return meta_info_tuple(&info);
}

PyObject *queue_encryption_keys(PyObject *object, PyObject *Py_UNUSED(ignored))
{
    struct queue_object *self = (struct queue_object *)object;
    struct handle *handle = handle_if_open(self);
    struct mpq_meta_info info;
    struct mpq_error error;
    if (!handle)
        return nullptr;
    struct waiter waiter;
    waiter_begin(&waiter, handle, FOREVER);
    mpq_status status = mpq_meta_info_get(handle->queue, &info, &waiter.call, &error);
    status = waiter_end(&waiter, status);
    return status == MPQ_OK ? meta_info_tuple(&info) : error_raise(self->state, status, &error);
}

static int key_set(struct mpq_encryption_key *key, unsigned id, PyObject *check)
{
    char *bytes;
    Py_ssize_t length;
    if (PyBytes_AsStringAndSize(check, &bytes, &length) < 0)
        return -1;
    if (length != (Py_ssize_t)sizeof key->check)
        return FAIL(PyExc_ValueError, "the check value of an encryption key must be 16 bytes long");
    *key = (struct mpq_encryption_key){.id = id};
    memcpy(key->check, bytes, sizeof key->check);
    return 0;
}

PyObject *queue_add_encryption_key(PyObject *object, PyObject *args)
{
    struct queue_object *self = (struct queue_object *)object;
    struct handle *handle = handle_if_open(self);
    PyObject *newest, *check, *newest_check;
    const char *mask;
    Py_ssize_t mask_length;
    unsigned id, newest_id;
    struct mpq_encryption_key key, seen;
    struct mpq_error error;
    if (!handle ||
        !PyArg_ParseTuple(args, "OIOy#:_add_key", &newest, &id, &check, &mask, &mask_length) ||
        key_set(&key, id, check) < 0)
        return nullptr;
    if (mask_length != MPQ_DEDUP_MASK)
        return PyErr_Format(PyExc_ValueError, "the dedup mask must have %u bytes", MPQ_DEDUP_MASK);
    if (newest != Py_None && (!PyArg_ParseTuple(newest, "IO", &newest_id, &newest_check) ||
                              key_set(&seen, newest_id, newest_check) < 0))
        return nullptr;
    struct waiter waiter;
    waiter_begin(&waiter, handle, FOREVER);
    mpq_status status = mpq_encryption_key_add(handle->queue, newest != Py_None ? &seen : nullptr,
                                               &key, (const uint8_t *)mask, &waiter.call, &error);
    status = waiter_end(&waiter, status);
    if (status != MPQ_OK && status != MPQ_STALE)
        return error_raise(self->state, status, &error);
    return PyBool_FromLong(status == MPQ_OK);
}
