/* fast_tasks.c - Run get() and task_done() in C while one thread handles one item at a time.
 *
 * This file is the fast path. The general path, in mpqueue/_core/tasks.py and task_tracker.py,
 * handles every case. When a thread finishes its only item, the general path enables the fast path.
 * The fast path then serves calls that come from the same thread and from the same Python functions
 * that last called get() and task_done(), as in a loop that calls the two in turn. Any other call
 * goes to the general path, which first disables the fast path and takes over its unfinished item
 * and counters.
 *
 * I1. While the fast path is enabled, `item` is the only unfinished item from get(), if there is
 *     one.
 * I2. The fast path acks only in the thread that got the item. It does not ack while that thread is
 *     handling an exception or running an event loop, because the work on the item may then have
 *     failed or been canceled.
 * I3. After Ctrl-C, the next call goes to the general path. */
#include "python/consumer/fast_tasks.h"

#include "python/support/arguments.h"
#include "python/support/free_threading.h"
#include "python/support/process.h"
#include "python/support/state.h"
#include "python/handle/objects.h"
#include "python/checks/block_events.h"
#include "python/checks/interrupts.h"
#include "python/item/ack.h"
#include "python/item/item.h"
#include "python/consumer/reserve.h"

struct tasks_object {
    PyObject_HEAD struct consumer_object *consumer; /* NULL while the fast path is disabled */
    struct state *state; /* the module state; NULL until the fast path is first enabled */
    /* The fast path serves get() only if it is called by the function whose code object is
     * `caller`, and task_done() only if it is called by the function whose code object is
     * `finisher`. */
    PyObject *caller, *finisher;
    PyObject *nowait; /* the code object of Queue.get_nowait() */
    PyObject *item, *value; /* the unfinished item and its value, or NULL */
    unsigned long long puts; /* the value of `puts_started` when get() returned `item` */
    uint64_t thread, process; /* the values of thread_key() and process_key() */
    unsigned interrupts; /* the value of interrupts_count() when the general path last checked it */
    /* The numbers of get() and task_done() calls that the fast path has served since it was last
     * disabled. */
    uint64_t delivered, finished;
};

/* ---- conditions ------------------------------------------------------------------------------ */

static bool is_open_here(const struct tasks_object *tasks)
{
    return tasks && tasks->consumer && tasks->thread == thread_key() &&
           tasks->process == process_key() && tasks->interrupts == interrupts_count();
}

static bool is_handling_exception(void)
{
    PyObject *error = PyErr_GetHandledException();
    const bool handling = error && error != Py_None;
    Py_XDECREF(error);
    return handling;
}

static bool frame_has_code(PyFrameObject *frame, const PyObject *expected)
{
    PyObject *code = (PyObject *)PyFrame_GetCode(frame);
    Py_DECREF(code); /* The frame keeps the code alive. */
    return code == expected;
}

static bool is_known_caller(const struct state *state, const struct tasks_object *tasks)
{
    PyFrameObject *frame = PyEval_GetFrame();
    if (!frame || frame_has_code(frame, tasks->caller))
        return frame != nullptr;
    if (!frame_has_code(frame, tasks->nowait))
        return false;
    PyObject *back = PyObject_GetAttr((PyObject *)frame, state->back_name);
    if (!back)
        PyErr_Clear();
    const bool known =
        back && back != Py_None && frame_has_code((PyFrameObject *)back, tasks->caller);
    Py_XDECREF(back);
    return known;
}

/* Returns true if the arguments of get() are simple and valid. A call with any other arguments is
 * left to the Python implementation, which raises if they are invalid. */
static bool are_plain_arguments(struct state *state, PyObject *const *args, Py_ssize_t nargs,
                                PyObject *kwnames)
{
    PyObject *given[ARGUMENTS_MAX];
    if (arguments_parse(state, SIGNATURE_GET, args, nargs, kwnames, given) == 0) {
        PyObject *block = given[0], *timeout = given[1];
        if (block && !PyBool_Check(block))
            return false;
        if (!timeout || timeout == Py_None)
            return true;
        const bool is_number = PyFloat_CheckExact(timeout) || PyLong_CheckExact(timeout);
        if (is_number && PyFloat_AsDouble(timeout) >= 0)
            return true;
    }
    PyErr_Clear();
    return false;
}

/* ---- get() and task_done() ------------------------------------------------------------------- */

static PyObject *general_call(PyObject *queue, enum fast_method method, PyObject *const *args,
                              Py_ssize_t nargs, PyObject *kwnames)
{
    PyObject *positional = PyTuple_New(nargs + 1), *keywords = kwnames ? PyDict_New() : nullptr;
    bool valid = positional && (keywords || !kwnames);
    for (Py_ssize_t i = 0; valid && i <= nargs; i++)
        valid = PyTuple_SetItem(positional, i, Py_NewRef(i ? args[i - 1] : queue)) == 0;
    for (Py_ssize_t i = 0; valid && kwnames && i < PyTuple_Size(kwnames); i++)
        valid = PyDict_SetItem(keywords, PyTuple_GetItem(kwnames, i), args[nargs + i]) == 0;
    PyObject *general = Py_NewRef(((struct queue_object *)queue)->state->fast[method].general);
    PyObject *result = valid ? UNLOCKED(PyObject_Call(general, positional, keywords)) : nullptr;
    Py_DECREF(general);
    Py_XDECREF(positional);
    Py_XDECREF(keywords);
    return result;
}

/* Tells the Python implementation of get() (mpqueue/_core/tasks.py) that the fast path is raising
 * the current exception. `item` is the item that was reserved, or NULL. */
static void report_failure(struct tasks_object *tasks, PyObject *item)
{
    PyObject *raised = PyErr_GetRaisedException();
    PyObject *result = PyObject_CallMethod((PyObject *)tasks, "_get_failed", "OO",
                                           item ? item : Py_None, Py_TYPE(raised));
    if (result)
        PyErr_SetRaisedException(raised);
    else /* _get_failed() raised. Keep its exception, which may be a KeyboardInterrupt. */
        Py_DECREF(raised);
    Py_XDECREF(result);
}

/* Reserves an item without waiting, records it as unfinished, and returns its value. Returns NULL
 * with an exception set on failure, or without one if no item is ready. */
static PyObject *value_next(struct tasks_object *tasks, struct consumer_object *consumer)
{
    PyObject *item = item_next(consumer, 0, nullptr), *value = nullptr;
    if (item == Py_None) {
        Py_DECREF(item);
        return nullptr;
    }
    if (item && !consumer->typed) {
        item_start((struct item_object *)item, false);
        value = Py_NewRef(((struct item_object *)item)->body);
    } else if (item && typed_decode((struct typed_object *)item) == 0) {
        value = Py_NewRef(((struct typed_object *)item)->value);
    }
    /* Reserving and decoding can run Python code and other threads, so check again that the fast
     * path is enabled and has no unfinished item (I1). */
    if (!value) {
        report_failure(tasks, item);
    } else if (LIKELY(is_open_here(tasks) && !tasks->item)) {
        tasks->item = item;
        tasks->value = Py_NewRef(value);
        tasks->puts = puts_started;
        tasks->delivered++;
        return value;
    } else {
        PyObject *result = PyObject_CallMethod((PyObject *)tasks, "_track", "O", item);
        if (!result)
            Py_CLEAR(value);
        Py_XDECREF(result);
    }
    Py_XDECREF(item);
    return value;
}

static PyObject *fast_get(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                          PyObject *kwnames)
{
    struct queue_object *queue = (struct queue_object *)object;
    interrupts_watch();
    struct tasks_object *tasks = (struct tasks_object *)Py_XNewRef(queue->tasks);
    PyObject *value = nullptr;
    if (tasks && tasks->consumer && !is_handling_exception() &&
        (!(nargs || kwnames) || are_plain_arguments(queue->state, args, nargs, kwnames)) &&
        is_known_caller(queue->state, tasks) && is_open_here(tasks) && !tasks->item) {
        PyObject *consumer = Py_NewRef((PyObject *)tasks->consumer);
        value = value_next(tasks, (struct consumer_object *)consumer);
        Py_DECREF(consumer);
    }
    Py_XDECREF((PyObject *)tasks);
    if (LIKELY(value || PyErr_Occurred()))
        return value;
    return general_call(object, FAST_GET, args, nargs, kwnames);
}

static PyObject *fast_task_done(PyObject *object, PyObject *const *args, Py_ssize_t nargs,
                                PyObject *kwnames)
{
    struct queue_object *queue = (struct queue_object *)object;
    if (kwnames || nargs > 1 || is_handling_exception() || may_run_loop(queue->state) ||
        is_exiting_after_ctrl_c())
        return general_call(object, FAST_TASK_DONE, args, nargs, kwnames);
    /* Call PyEval_GetFrame() before reading queue->tasks. It can run the garbage collector, and
     * therefore Python code that changes queue->tasks. */
    PyFrameObject *frame = PyEval_GetFrame();
    struct tasks_object *tasks = (struct tasks_object *)queue->tasks;
    if (UNLIKELY(tasks && tasks->puts != puts_started) && is_open_here(tasks) && tasks->item) {
        if (refuse_uncommitted(tasks->puts) < 0)
            return nullptr;
        /* Read queue->tasks again, because another thread may have changed it during
         * refuse_uncommitted(). */
        tasks = (struct tasks_object *)queue->tasks;
    }
    if (!is_open_here(tasks) || !tasks->item || (nargs && args[0] != tasks->value) || !frame ||
        !frame_has_code(frame, tasks->finisher))
        return general_call(object, FAST_TASK_DONE, args, nargs, kwnames);
    PyObject *item = tasks->item, *value = tasks->value;
    tasks->item = tasks->value = nullptr;
    Py_INCREF((PyObject *)tasks);
    const int failed = item_ack((struct item_object *)item, false);
    tasks->finished++; /* Count the task after the ack, so that join() cannot return early. */
    Py_DECREF(value);
    Py_DECREF(item);
    Py_DECREF((PyObject *)tasks);
    return failed ? nullptr : Py_NewRef(Py_None);
}

/* ---- FastTasks, the base class of Tasks ------------------------------------------------------ */

static PyObject *tasks_open(PyObject *object, PyObject *args)
{
    struct tasks_object *self = (struct tasks_object *)object;
    struct state *state = self->state ? self->state : (self->state = state_of(Py_TYPE(object)));
    PyObject *consumer, *caller, *finisher, *nowait;
    unsigned long thread;
    unsigned interrupts;
    if (!state || !PyArg_ParseTuple(args, "O!kIOOO:_open_fast_path", state->consumer_type,
                                    &consumer, &thread, &interrupts, &caller, &finisher, &nowait))
        return nullptr;
    /* The fast path stays disabled if `thread` is not the real thread ID. That happens under
     * gevent, which replaces threading.get_ident() with a function that identifies greenlets. */
    if (thread == PyThread_get_thread_ident() && !self->consumer) {
        field_replace(&self->caller, Py_NewRef(caller));
        field_replace(&self->finisher, Py_NewRef(finisher));
        field_replace(&self->nowait, Py_NewRef(nowait));
        self->thread = thread_key();
        self->interrupts = interrupts;
        self->process = process_key();
        self->consumer = (struct consumer_object *)Py_NewRef(consumer);
    }
    Py_RETURN_NONE;
}

static PyObject *tasks_close(PyObject *object, PyObject *Py_UNUSED(ignored))
{
    struct tasks_object *self = (struct tasks_object *)object;
    Py_CLEAR(self->consumer);
    if (!self->delivered && !self->finished)
        Py_RETURN_NONE;
    /* Reset the fields before building the result. Py_BuildValue() can run the garbage collector,
     * and therefore Python code that uses this object. */
    const unsigned long long delivered = self->delivered, finished = self->finished;
    PyObject *item = self->item ? self->item : Py_NewRef(Py_None), *value = self->value;
    self->delivered = self->finished = 0;
    self->item = self->value = nullptr;
    PyObject *result = Py_BuildValue("(KKNK)", delivered, finished, item, self->puts);
    Py_XDECREF(value);
    return result;
}

static int tasks_traverse(PyObject *object, visitproc visit, void *arg)
{
    struct tasks_object *self = (struct tasks_object *)object;
    Py_VISIT(Py_TYPE(object));
    Py_VISIT((PyObject *)self->consumer);
    Py_VISIT(self->item);
    Py_VISIT(self->value);
    return 0;
}

static int tasks_clear(PyObject *object)
{
    struct tasks_object *self = (struct tasks_object *)object;
    Py_CLEAR(self->consumer);
    Py_CLEAR(self->item);
    Py_CLEAR(self->value);
    Py_CLEAR(self->caller);
    Py_CLEAR(self->finisher);
    Py_CLEAR(self->nowait);
    return 0;
}

static void tasks_dealloc(PyObject *object)
{
    PyObject_GC_UnTrack(object);
    (void)tasks_clear(object);
    object_free(object);
}

static PyMethodDef tasks_methods[] = {
    {"_open_fast_path", tasks_open, METH_VARARGS,
     "_open_fast_path($self, consumer, thread, interrupts, caller, finisher, nowait, /)\n--\n\n"
     "Open the fast path for this thread. The arguments `caller`, `finisher` and `nowait` are\n"
     "code objects. `caller` may call get() directly or through `nowait`, and `finisher` may\n"
     "call task_done()."},
    {"_close_fast_path", tasks_close, METH_NOARGS,
     "_close_fast_path($self, /)\n--\n\n"
     "Close the fast path. Return None if it served no call since it was last closed. Otherwise\n"
     "return (get() calls, task_done() calls, the unfinished item or None,\n"
     "the value of puts_started() at the last get())."},
    {},
};

static PyType_Slot tasks_slots[] = {
    {Py_tp_doc, "The state of the fast path of get() and task_done()."},
    {Py_tp_dealloc, tasks_dealloc},
    {Py_tp_traverse, tasks_traverse},
    {Py_tp_clear, tasks_clear},
    {Py_tp_methods, tasks_methods},
    {},
};

PyType_Spec tasks_spec = {
    .name = "mpqueue._native.FastTasks",
    .basicsize = sizeof(struct tasks_object),
    .flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_BASETYPE | Py_TPFLAGS_HAVE_GC,
    .slots = tasks_slots,
};

PyObject *queue_set_tasks(PyObject *object, PyObject *tasks)
{
    struct queue_object *queue = (struct queue_object *)object;
    if (tasks != Py_None && !PyObject_TypeCheck(tasks, queue->state->tasks_type))
        return PyErr_Format(PyExc_TypeError, "expected FastTasks or None, not %R", tasks);
    field_replace(&queue->tasks, tasks == Py_None ? nullptr : Py_NewRef(tasks));
    Py_RETURN_NONE;
}

/* ---- FastMethod, the descriptor of Queue.get and Queue.task_done ----------------------------- */

/* get() and task_done() use a custom descriptor, so that code runs when `q.task_done` is looked up.
 * This is needed for `finally: await asyncio.to_thread(q.task_done)`. If an exception is
 * propagating there, the item must not be acked. The call runs in another thread and cannot see the
 * exception, but the lookup can. Whenever an exception may be propagating, method_bind() therefore
 * returns the Python method, which remembers the exception (see forwarding() in
 * mpqueue/_checks/unwinding.py).
 *
 * A direct call such as `q.task_done()` needs no bound method. Because of the flag
 * Py_TPFLAGS_METHOD_DESCRIPTOR, Python skips method_bind() for it and calls method_vectorcall(). */
struct method_object {
    PyObject_HEAD struct state *state;
    enum fast_method method;
    vectorcallfunc vectorcall;
};

static PyMethodDef fast_methods[] = {
    [FAST_GET] = {"get", FAST(fast_get), nullptr},
    [FAST_TASK_DONE] = {"task_done", FAST(fast_task_done), nullptr},
    {},
};

static PyObject *method_vectorcall(PyObject *object, PyObject *const *args, size_t count,
                                   PyObject *kwnames)
{
    const struct method_object *self = (struct method_object *)object;
    const struct fast_state *fast = &self->state->fast[self->method];
    const Py_ssize_t nargs = PyVectorcall_NARGS(count);
    if (!fast->general) /* The interpreter is exiting. */
        return PyErr_Format(PyExc_RuntimeError, "the module mpqueue._native was unloaded");
    if (nargs == 0 || !PyObject_TypeCheck(args[0], self->state->queue_type))
        return PyErr_Format(PyExc_TypeError, "%s() must be called on an mpqueue.Queue",
                            fast->definition.ml_name);
    auto call = (PyCFunctionFastWithKeywords)(void (*)(void))fast->definition.ml_meth;
    return call(args[0], args + 1, nargs - 1, kwnames);
}

static PyObject *method_new(PyTypeObject *type, PyObject *args, PyObject *Py_UNUSED(kwargs))
{
    struct state *state = state_of(type);
    const char *name;
    PyObject *descriptor, *doc;
    if (!state || !PyArg_ParseTuple(args, "sOU:FastMethod", &name, &descriptor, &doc))
        return nullptr;
#if FREE_THREADED
    if (methods_add_lock(fast_methods) < 0)
        return nullptr;
#endif
    const enum fast_method method = strcmp(name, "get") == 0 ? FAST_GET : FAST_TASK_DONE;
    const char *text = PyUnicode_AsUTF8AndSize(doc, nullptr);
    PyObject *general =
        text ? PyObject_CallMethod(descriptor, "__get__", "OO", Py_None, type) : nullptr;
    if (!general)
        return nullptr;
    /* Store the PyMethodDef and its docstring in the module state, because a bound method points to
     * them and can outlive this FastMethod object. */
    struct fast_state *fast = &state->fast[method];
    fast->definition = fast_methods[method];
    fast->definition.ml_doc = text;
    field_replace(&fast->doc, Py_NewRef(doc));
    field_replace(&fast->general, general);
    field_replace(&fast->descriptor, Py_NewRef(descriptor));
    struct method_object *self = (struct method_object *)PyType_GenericAlloc(type, 0);
    if (self) {
        self->state = state;
        self->method = method;
        self->vectorcall = method_vectorcall;
    }
    return (PyObject *)self;
}

static PyObject *method_bind(PyObject *object, PyObject *instance, PyObject *Py_UNUSED(owner))
{
    const struct method_object *self = (struct method_object *)object;
    struct fast_state *fast = &self->state->fast[self->method];
    if (!fast->general) /* The interpreter is exiting. */
        return PyErr_Format(PyExc_RuntimeError, "the module mpqueue._native was unloaded");
    if (!instance || instance == Py_None)
        return Py_NewRef(fast->general);
    if (!PyObject_TypeCheck(instance, self->state->queue_type) ||
        (self->method == FAST_TASK_DONE && (is_handling_exception() || may_run_loop(self->state))))
        return PyObject_CallMethod(fast->descriptor, "__get__", "(O)", instance);
    return PyCFunction_NewEx(&fast->definition, instance, nullptr);
}

/* Like other method descriptors, this one can be called with the instance as the first argument. */
static PyObject *method_call(PyObject *object, PyObject *args, PyObject *kwargs)
{
    PyObject *general = method_bind(object, nullptr, nullptr);
    PyObject *result = general ? UNLOCKED(PyObject_Call(general, args, kwargs)) : nullptr;
    Py_XDECREF(general);
    return result;
}

static PyMemberDef method_members[] = {
    {"__vectorcalloffset__", Py_T_PYSSIZET, offsetof(struct method_object, vectorcall), Py_READONLY,
     nullptr},
    {},
};

static PyType_Slot method_slots[] = {
    {Py_tp_doc, "FastMethod(name, general, doc, /)\n--\n\n"
                "A method of Queue that tries the fast path before calling the method `general`."},
    {Py_tp_new, method_new},
    {Py_tp_dealloc, object_free},
    {Py_tp_call, method_call},
    {Py_tp_descr_get, method_bind},
    {Py_tp_members, method_members},
    {},
};

PyType_Spec fast_method_spec = {
    .name = "mpqueue._native.FastMethod",
    .basicsize = sizeof(struct method_object),
    .flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_IMMUTABLETYPE | Py_TPFLAGS_METHOD_DESCRIPTOR |
             Py_TPFLAGS_HAVE_VECTORCALL,
    .slots = method_slots,
};
