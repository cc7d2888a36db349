/* batch_loop.c - The BatchLoop type: an iterator that notices `break` and `return`.
 *
 * The `with` block of a batch must not ack the batch's last item if the application left its loop
 * over the batch before processing that item. Counting calls to next() cannot detect this. After a
 * `break` at the last item, the iterator has returned every item but has not raised StopIteration.
 * The same is true after a complete loop over zip(results, batch), because zip() stops when
 * `results` ends. BatchLoop therefore checks which bytecode instruction discards the iterator. For
 * `break` and `return`, that instruction is POP_TOP.
 *
 * The type is written in C because a finalizer in Python could swallow a KeyboardInterrupt.
 *
 * I1. When BatchLoop(batch, iterator) is discarded, it sets batch._left_at. If `break` or `return`
 *     ended the loop, the value is the number of items returned. Otherwise, it is 0. */
#include "python/checks/batch_loop.h"

#include "python/support/error.h"

struct batch_loop {
    PyObject_HEAD PyObject *batch, *iterator;
    size_t position; /* the number of items returned so far, or 0 after the end */
};

/* Returns 1 if `frame` is executing POP_TOP, 0 if not, or -1 on error. */
static int is_at_pop_top(PyObject *frame)
{
    PyObject *code = (PyObject *)PyFrame_GetCode((PyFrameObject *)frame);
    PyObject *bytecode = PyObject_GetAttrString(code, "co_code");
    PyObject *offset = bytecode ? PyObject_GetAttrString(frame, "f_lasti") : nullptr;
    PyObject *opcode = offset ? PyObject_GetItem(bytecode, offset) : nullptr;
    PyObject *module = opcode ? PyImport_ImportModule("opcode") : nullptr;
    PyObject *names = module ? PyObject_GetAttrString(module, "opname") : nullptr;
    PyObject *name = names ? PyObject_GetItem(names, opcode) : nullptr;
    const int found = name ? PyUnicode_EqualToUTF8(name, "POP_TOP") : -1;
    PyObject *owned[] = {code, bytecode, offset, opcode, module, names, name};
    for (size_t i = 0; i < sizeof owned / sizeof *owned; i++)
        Py_XDECREF(owned[i]);
    return found;
}

static bool is_generator(PyObject *frame)
{
    PyObject *code = (PyObject *)PyFrame_GetCode((PyFrameObject *)frame);
    PyObject *flags = PyObject_GetAttrString(code, "co_flags");
    const bool found = flags && (PyLong_AsLong(flags) & 0x20) != 0; /* inspect.CO_GENERATOR */
    Py_DECREF(code);
    Py_XDECREF(flags);
    return found;
}

/* Returns true if `break` or `return` is discarding an iterator, or if the check fails. If the
 * current function is a generator, its caller is checked too: a `break` in the caller closes the
 * generator, which then discards the iterator. */
static bool is_leaving_loop(void)
{
    int found = 0;
    PyObject *frame = Py_XNewRef((PyObject *)PyEval_GetFrame());
    while (frame && frame != Py_None && (found = is_at_pop_top(frame)) == 0 && is_generator(frame))
        field_replace(&frame, PyObject_GetAttrString(frame, "f_back"));
    Py_XDECREF(frame);
    error_ignore();
    return found != 0;
}

static PyObject *loop_new(PyTypeObject *type, PyObject *args, PyObject *Py_UNUSED(kwargs))
{
    PyObject *batch, *iterator;
    if (!PyArg_ParseTuple(args, "OO:BatchLoop", &batch, &iterator) ||
        !(iterator = PyObject_GetIter(iterator)))
        return nullptr;
    struct batch_loop *self = (struct batch_loop *)PyType_GenericAlloc(type, 0);
    if (self) {
        self->batch = Py_NewRef(batch);
        self->iterator = Py_NewRef(iterator);
    }
    Py_DECREF(iterator);
    return (PyObject *)self;
}

static PyObject *loop_next(PyObject *object)
{
    struct batch_loop *self = (struct batch_loop *)object;
    PyObject *item = PyIter_Next(self->iterator);
    self->position = item ? self->position + 1 : 0;
    return item;
}

static void loop_dealloc(PyObject *object)
{
    struct batch_loop *self = (struct batch_loop *)object;
    PyObject *raised = PyErr_GetRaisedException();
    PyObject *left_at = PyLong_FromSize_t(self->position && is_leaving_loop() ? self->position : 0);
    if (!left_at || PyObject_SetAttrString(self->batch, "_left_at", left_at) < 0)
        error_report(self->batch);
    Py_XDECREF(left_at);
    PyErr_SetRaisedException(raised);
    Py_DECREF(self->iterator);
    Py_DECREF(self->batch);
    object_free(object);
}

static PyType_Slot loop_slots[] = {
    {Py_tp_doc, "An iterator that tells a batch whether `break` or `return` ended a loop."},
    {Py_tp_new, loop_new},
    {Py_tp_dealloc, loop_dealloc},
    {Py_tp_iter, PyObject_SelfIter},
    {Py_tp_iternext, loop_next},
    {},
};

PyType_Spec batch_loop_spec = {
    .name = "mpqueue._native.BatchLoop",
    .basicsize = sizeof(struct batch_loop),
    .flags = Py_TPFLAGS_DEFAULT,
    .slots = loop_slots,
};
