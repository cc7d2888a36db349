/* semaphore.c - Create, check and remove named semaphores on free-threaded Python.
 *
 * With a GIL, mpqueue uses the posix_ipc module for these operations. It avoids that module on
 * free-threaded Python, because importing it would enable the GIL.
 *
 * I1. These functions never wait on a semaphore, post it or leave it open. */
#include "python/support/semaphore.h"

#include <fcntl.h>
#include <semaphore.h>

static PyObject *open_and_close(const char *name, int flags, unsigned mode)
{
    sem_t *semaphore = sem_open(name, flags, (mode_t)mode, 0u);
    if (semaphore == SEM_FAILED)
        return PyErr_SetFromErrno(PyExc_OSError);
    (void)sem_close(semaphore);
    Py_RETURN_NONE;
}

PyObject *module_create_semaphore(PyObject *Py_UNUSED(module), PyObject *args)
{
    const char *name;
    unsigned mode;
    if (!PyArg_ParseTuple(args, "sI:create_semaphore", &name, &mode))
        return nullptr;
    return open_and_close(name, O_CREAT, mode);
}

PyObject *module_check_semaphore(PyObject *Py_UNUSED(module), PyObject *args)
{
    const char *name;
    return PyArg_ParseTuple(args, "s:check_semaphore", &name) ? open_and_close(name, 0, 0)
                                                              : nullptr;
}

PyObject *module_unlink_semaphore(PyObject *Py_UNUSED(module), PyObject *args)
{
    const char *name;
    if (!PyArg_ParseTuple(args, "s:unlink_semaphore", &name))
        return nullptr;
    return sem_unlink(name) == 0 ? Py_NewRef(Py_None) : PyErr_SetFromErrno(PyExc_OSError);
}
