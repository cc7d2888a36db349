/* module.c - Module setup and module-level functions.
 *
 * The module uses multi-phase initialization, heap types and the limited API of Python 3.14,
 * except on free-threaded Python.
 *
 * Each subfolder is a layer that may use only itself and the layers before it: support, handle,
 * checks, producer, item, consumer and queue. docs/explanation/architecture.md describes them.
 * python/support/cpython.h states the conventions of the whole extension, and
 * python/handle/objects.h defines its terms and lists its invariants. */
#include "python/support/arguments.h"
#include "python/support/error.h"
#include "python/support/free_threading.h"
#include "python/support/process.h"
#include "python/support/semaphore.h"
#include "python/support/state.h"
#include "python/handle/waiter.h"
#include "python/checks/batch_loop.h"
#include "python/checks/block_events.h"
#include "python/checks/interrupts.h"
#include "python/checks/shutdown.h"
#include "python/producer/put.h"
#include "python/item/item.h"
#include "python/item/reserved.h"
#include "python/item/view.h"
#include "python/consumer/consumer.h"
#include "python/consumer/fast_tasks.h"
#include "python/queue/encryption_keys.h"
#include "python/queue/queue.h"

#include <errno.h>
#include <sys/stat.h>

/* ---- functions ------------------------------------------------------------------------------- */

struct confirmation {
    PyThreadState *thread;
    PyObject *check;
};

static int run_confirmation(void *arg)
{
    struct confirmation *confirmation = arg;
    PyEval_RestoreThread(confirmation->thread);
    PyObject *result = PyObject_CallNoArgs(confirmation->check);
    const int failed = result == nullptr;
    Py_XDECREF(result);
    confirmation->thread = PyEval_SaveThread();
    return failed;
}

static PyObject *module_destroy(PyObject *module, PyObject *args)
{
    const char *path;
    PyObject *check = nullptr;
    if (!PyArg_ParseTuple(args, "y|O:destroy", &path, &check))
        return nullptr;
    char semaphore_name[48] = "";
    struct mpq_error error = {};
    struct confirmation confirmation = {PyEval_SaveThread(), check};
    const struct mpq_call call = {.check = run_confirmation, .arg = &confirmation};
    mpq_status status = mpq_destroy(path, nullptr, check ? &call : nullptr, semaphore_name, &error);
    PyEval_RestoreThread(confirmation.thread);
    if (status != MPQ_OK)
        return error_raise(PyModule_GetState(module), status, &error);
    return PyUnicode_FromString(semaphore_name);
}

static PyObject *module_repair(PyObject *module, PyObject *args)
{
    const char *path;
    int dry_run = 0;
    if (!PyArg_ParseTuple(args, "y|p:repair", &path, &dry_run))
        return nullptr;
    struct mpq_repair_report report = {};
    struct mpq_error error = {};
    struct waiter waiter;
    waiter_begin(&waiter, nullptr, FOREVER);
    mpq_status status =
        mpq_repair_queue(path, nullptr, dry_run != 0, &waiter.call, &report, &error);
    status = waiter_end(&waiter, status);
    if (status != MPQ_OK)
        return error_raise(PyModule_GetState(module), status, &error);
    return Py_BuildValue("(KKKKKKNN)", (unsigned long long)report.items,
                         (unsigned long long)report.gaps, (unsigned long long)report.lost_items,
                         (unsigned long long)report.lost_bytes,
                         (unsigned long long)report.torn_items,
                         (unsigned long long)report.quarantined,
                         PyBool_FromLong(report.cleared_poison != 0),
                         PyBool_FromLong(report.rebuilt != 0));
}

static PyObject *module_xxh64(PyObject *Py_UNUSED(module), PyObject *args)
{
    Py_buffer view;
    unsigned long long seed = 0;
    if (!PyArg_ParseTuple(args, "y*|K:xxh64", &view, &seed))
        return nullptr;
    uint64_t hash = mpq_xxh64(view.buf, (size_t)view.len, seed);
    PyBuffer_Release(&view);
    return PyLong_FromUnsignedLongLong(hash);
}

static PyObject *module_process_key(PyObject *Py_UNUSED(module), PyObject *Py_UNUSED(ignored))
{
    return PyLong_FromUnsignedLongLong(process_key());
}

static PyObject *module_thread_key(PyObject *Py_UNUSED(module), PyObject *Py_UNUSED(ignored))
{
    return PyLong_FromUnsignedLongLong(thread_key());
}

static PyObject *module_pidfd_open(PyObject *Py_UNUSED(module), PyObject *args)
{
    int pid;
    if (!PyArg_ParseTuple(args, "i:pidfd_open", &pid))
        return nullptr;
    const int fd = mpq_pidfd_open(pid);
    return fd >= 0 ? PyLong_FromLong(fd) : PyErr_SetFromErrno(PyExc_OSError);
}

static PyObject *module_has_value(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *dict, *wanted, *value;
    if (!PyArg_ParseTuple(args, "O!O:has_value", &PyDict_Type, &dict, &wanted))
        return nullptr;
    /* Without a GIL, another thread could resize the dict during the search. */
    PyObject *stable = FREE_THREADED ? PyDict_Copy(dict) : Py_NewRef(dict);
    if (!stable)
        return nullptr;
    bool found = false;
    for (Py_ssize_t position = 0; !found && PyDict_Next(stable, &position, nullptr, &value);)
        found = value == wanted;
    Py_DECREF(stable);
    return PyBool_FromLong(found);
}

static PyObject *module_mount_id(PyObject *Py_UNUSED(module), PyObject *file)
{
    const int fd = PyObject_AsFileDescriptor(file);
    if (fd < 0)
        return nullptr;
    PyThreadState *thread = PyEval_SaveThread();
    const uint64_t id = mpq_mount_id(fd);
    PyEval_RestoreThread(thread);
    return PyLong_FromUnsignedLongLong(id);
}

static PyObject *module_file_status(PyObject *Py_UNUSED(module), PyObject *file)
{
    const int fd = PyObject_AsFileDescriptor(file);
    if (fd < 0)
        return nullptr;
    struct stat found;
    PyThreadState *thread = PyEval_SaveThread();
    const int failure = mpq_fstat(fd, &found) == 0 ? 0 : errno;
    PyEval_RestoreThread(thread);
    if (failure != 0) {
        errno = failure;
        return PyErr_SetFromErrno(PyExc_OSError);
    }
    return Py_BuildValue("KKK", (unsigned long long)found.st_dev, (unsigned long long)found.st_ino,
                         (unsigned long long)found.st_nlink);
}

static PyObject *module_appended_files(PyObject *Py_UNUSED(module), PyObject *Py_UNUSED(args))
{
    struct mpq_appended_file *files = nullptr;
    int count = 0;
    for (int capacity = -1; count > capacity;) {
        capacity = count + 256;
        PyMem_Free(files);
        if (!(files = PyMem_New(struct mpq_appended_file, (size_t)capacity)))
            return PyErr_NoMemory();
        PyThreadState *thread = PyEval_SaveThread();
        count = mpq_list_appended(files, capacity);
        PyEval_RestoreThread(thread);
    }
    PyObject *list = PyList_New(count);
    for (int i = 0; list && i < count; i++) {
        const unsigned long long device = files[i].device, inode = files[i].inode;
        PyObject *file =
            Py_BuildValue("iKKK", files[i].fd, device, inode, (unsigned long long)files[i].size);
        if (!file || PyList_SetItem(list, i, file) != 0)
            Py_CLEAR(list);
    }
    PyMem_Free(files);
    return list;
}

static PyMethodDef functions[] = {
    {"destroy", module_destroy, METH_VARARGS,
     "Delete the queue at a path. Return the name of its semaphore, which the caller removes.\n"
     "An optional function is called once the queue is locked, and can raise to keep the queue."},
    {"repeat_put", module_repeat_put, METH_VARARGS,
     "Call put(timeout) for a put that the `full` statistic has already counted.\n"
     "If `yields` is true, the put leaves free space to a larger put that has priority."},
    {"repair", module_repair, METH_VARARGS,
     "Repair the queue at a path. Returns (items, gaps, lost_items, lost_bytes, torn_items,\n"
     "quarantined, cleared_poison, rebuilt)."},
    {"read_meta", module_read_meta, METH_O,
     "Return (uuid, codec, encryption key records, deduplication mask) without opening the queue."},
    {"body_of", module_body_of, METH_O,
     "Validate a bytes-like item and return an immutable snapshot of it."},
    {"bodies_of", module_bodies_of, METH_VARARGS,
     "Validate, encode and snapshot the items of a put_many() call."},
    {"is_shutdown", module_is_shutdown, METH_O,
     "Return whether an exception indicates an orderly shutdown, as mpqueue.Item defines it.\n"
     "For None, return whether asyncio.run() is stopping in an orderly way."},
    {"signals_handled", module_signals_handled, METH_NOARGS,
     "Return how often the program has handled SIGINT or SIGTERM without an exception."},
    {"is_exiting_after_ctrl_c", module_is_exiting_after_ctrl_c, METH_NOARGS,
     "Return whether Ctrl-C has ended the main program. This is always False in the main thread."},
    {"call_observed", module_call_observed, METH_VARARGS,
     "Call observer(argument), ignoring its errors, and then return function(argument).\n"
     "A wrapper written in Python would add a frame, and so change the location of a warning."},
    {"count_put", module_count_put, METH_NOARGS,
     "Count a put that has started but will finish later, as in a batch or an AsyncQueue.\n"
     "Return the number of such puts so far."},
    {"puts_started", module_puts_started, METH_NOARGS, "Return the number of count_put() calls."},
    {"note_signal", module_note_signal, METH_O,
     "Count a signal, in interrupts() if the argument is True and otherwise in signals_handled()."},
    {"interrupts", module_interrupts, METH_NOARGS,
     "Return how often a signal such as SIGINT has interrupted this thread.\n"
     "Only signals that arrive after the first call are counted."},
    {"create_semaphore", module_create_semaphore, METH_VARARGS,
     "Create a named semaphore with the given mode and the value 0, unless it exists."},
    {"check_semaphore", module_check_semaphore, METH_VARARGS,
     "Raise OSError unless a named semaphore can be opened."},
    {"unlink_semaphore", module_unlink_semaphore, METH_VARARGS, "Remove a named semaphore."},
    {"process_key", module_process_key, METH_NOARGS,
     "Return a number that identifies this process, even if an ancestor had the same process ID."},
    {"thread_key", module_thread_key, METH_NOARGS,
     "Return a number that identifies the operating system's thread and is never reused."},
    {"pidfd_open", module_pidfd_open, METH_VARARGS,
     "Like os.pidfd_open(), which some builds of Python lack, such as those of conda-forge."},
    {"has_value", module_has_value, METH_VARARGS,
     "Return whether an object is one of the values of a dict, comparing by identity.\n"
     "Unlike a loop in Python, this does not write to the reference counts of the values."},
    {"file_status", module_file_status, METH_O,
     "Return (st_dev, st_ino, st_nlink) for a descriptor.\n"
     "Unlike os.fstat(), this does not read the timestamps, which would slow the next write."},
    {"appended_files", module_appended_files, METH_NOARGS,
     "Return (fd, st_dev, st_ino, st_size) for each regular file that is open in append mode."},
    {"mount_id", module_mount_id, METH_O,
     "Return a number that changes when a descriptor's filesystem is mounted again, or 0."},
    {"xxh64", module_xxh64, METH_VARARGS,
     "Return the XXH64 hash of data, with an optional seed. The file format uses this hash."},
    {},
};

/* ---- module ---------------------------------------------------------------------------------- */

static int type_add(PyObject *module, PyType_Spec *spec, PyTypeObject *base, PyTypeObject **type)
{
#if FREE_THREADED
    if (spec_add_lock(spec) < 0)
        return -1;
#endif
    *type = (PyTypeObject *)PyType_FromModuleAndSpec(module, spec, (PyObject *)base);
    return *type ? PyModule_AddType(module, *type) : -1;
}

static int module_exec(PyObject *module)
{
    struct state *state = PyModule_GetState(module);
    PyObject *exceptions = PyImport_ImportModule("mpqueue.exceptions");
    if (!exceptions)
        return -1;
    state->make_error = PyObject_GetAttrString(exceptions, "_from_native");
    Py_DECREF(exceptions);
    if (!state->make_error || arguments_intern(state) < 0)
        return -1;
    if (type_add(module, &queue_spec, nullptr, &state->queue_type) < 0 ||
        type_add(module, &consumer_spec, nullptr, &state->consumer_type) < 0 ||
        type_add(module, &item_spec, nullptr, &state->item_type) < 0 ||
        type_add(module, &typed_item_spec, state->item_type, &state->typed_item_type) < 0 ||
        type_add(module, &view_spec, nullptr, &state->view_type) < 0 ||
        type_add(module, &batch_loop_spec, nullptr, &state->batch_loop_type) < 0 ||
        type_add(module, &tasks_spec, nullptr, &state->tasks_type) < 0 ||
        type_add(module, &fast_method_spec, nullptr, &state->fast_method_type) < 0 ||
        type_add(module, &reserved_spec, nullptr, &state->reserved_type) < 0)
        return -1;
    if (PyModule_AddIntConstant(module, "EVENT_LOSS", MPQ_EVENT_LOSS) < 0 ||
        PyModule_AddIntConstant(module, "EVENT_TAKEOVER", MPQ_EVENT_TAKEOVER) < 0 ||
        PyModule_AddIntConstant(module, "EVENT_LOCK_WAIT", MPQ_EVENT_LOCK_WAIT) < 0 ||
        PyModule_AddIntConstant(module, "EVENT_STALLED_PUT", MPQ_EVENT_STALLED_PUT) < 0 ||
        PyModule_AddIntConstant(module, "EVENT_RECOVERED", MPQ_EVENT_RECOVERED) < 0 ||
        PyModule_AddIntConstant(module, "EVENT_RESTORED", MPQ_EVENT_RESTORED) < 0 ||
        PyModule_AddIntConstant(module, "EVENT_END_UNKNOWN", MPQ_EVENT_END_UNKNOWN) < 0 ||
        PyModule_AddIntConstant(module, "EVENT_LEFTOVERS", MPQ_EVENT_LEFTOVERS) < 0 ||
        PyModule_AddIntConstant(module, "EVENT_KEYS_LOST", MPQ_EVENT_KEYS_LOST) < 0 ||
        PyModule_AddIntConstant(module, "EVENT_NO_SEMAPHORE", MPQ_EVENT_NO_SEMAPHORE) < 0 ||
        PyModule_AddIntConstant(module, "EVENT_DEAD", MPQ_EVENT_DEAD_LETTER_FAILED) < 0)
        return -1;
    if (PyModule_AddStringConstant(module, "SEMAPHORE_PREFIX", mpq_semaphore_prefix) < 0)
        return -1;
#ifdef NDEBUG
    return PyModule_AddObjectRef(module, "DEBUG", Py_False);
#else
    return PyModule_AddObjectRef(module, "DEBUG", Py_True);
#endif
}

static int module_traverse(PyObject *module, visitproc visit, void *arg)
{
    struct state *state = PyModule_GetState(module);
    Py_VISIT(state->make_error);
    Py_VISIT(state->queue_type);
    Py_VISIT(state->consumer_type);
    Py_VISIT(state->item_type);
    Py_VISIT(state->typed_item_type);
    Py_VISIT(state->view_type);
    Py_VISIT(state->reserved_type);
    Py_VISIT(state->tasks_type);
    Py_VISIT(state->batch_loop_type);
    Py_VISIT(state->fast_method_type);
    Py_VISIT(state->running_loop);
    Py_VISIT(state->record_read);
    Py_VISIT(state->begin_block);
    Py_VISIT(state->check_block);
    for (int i = 0; i < FAST_METHODS; i++) {
        Py_VISIT(state->fast[i].descriptor);
        Py_VISIT(state->fast[i].general);
    }
    return 0;
}

static int module_clear(PyObject *module)
{
    struct state *state = PyModule_GetState(module);
    Py_CLEAR(state->make_error);
    Py_CLEAR(state->plain_code);
    Py_CLEAR(state->queue_type);
    Py_CLEAR(state->consumer_type);
    Py_CLEAR(state->item_type);
    Py_CLEAR(state->typed_item_type);
    Py_CLEAR(state->view_type);
    Py_CLEAR(state->reserved_type);
    Py_CLEAR(state->tasks_type);
    Py_CLEAR(state->batch_loop_type);
    Py_CLEAR(state->fast_method_type);
    Py_CLEAR(state->running_loop);
    Py_CLEAR(state->record_read);
    Py_CLEAR(state->begin_block);
    Py_CLEAR(state->check_block);
    Py_CLEAR(state->asyncio_name);
    Py_CLEAR(state->back_name);
    Py_CLEAR(state->gevent_name);
    for (int i = 0; i < FAST_METHODS; i++) {
        state->fast[i].definition.ml_doc = nullptr;
        Py_CLEAR(state->fast[i].doc);
        Py_CLEAR(state->fast[i].general);
        Py_CLEAR(state->fast[i].descriptor);
    }
    for (int i = 0; i < SIGNATURES; i++)
        for (int j = 0; j < ARGUMENTS_MAX; j++)
            Py_CLEAR(state->names[i][j]);
    Py_CLEAR(state->raise);
    Py_CLEAR(state->drop);
    while (state->free_count)
        PyObject_Free(state->free_list[--state->free_count]);
    return 0;
}

static void module_free(void *module)
{
    module_clear(module);
}

static PyModuleDef_Slot slots[] = {
    {Py_mod_exec, module_exec},
#if FREE_THREADED
    {Py_mod_gil, Py_MOD_GIL_NOT_USED},
#endif
    {},
};

static PyModuleDef definition = {
    PyModuleDef_HEAD_INIT,
    .m_name = "mpqueue._native",
    .m_doc = "The private C extension of mpqueue. Use mpqueue.Queue instead.",
    .m_size = sizeof(struct state),
    .m_methods = functions,
    .m_slots = slots,
    .m_traverse = module_traverse,
    .m_clear = module_clear,
    .m_free = module_free,
};

PyMODINIT_FUNC PyInit__native(void);
PyMODINIT_FUNC PyInit__native(void)
{
#if FREE_THREADED
    if (methods_add_lock(functions) < 0)
        return nullptr;
#endif
    state_definition = &definition;
    return PyModuleDef_Init(&definition);
}
