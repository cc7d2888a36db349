/* view.c - The View type, which keeps a segment mapped for a zero-copy body.
 *
 * I1. A View owns a reference to its segment, so it can outlive its item, consumer and queue. */
#include "python/item/view.h"

struct view_object {
    PyObject_HEAD struct mpq_segment *segment;
    const uint8_t *body;
    Py_ssize_t length;
};

PyObject *view_new(struct state *state, struct mpq_segment *segment, const uint8_t *body,
                   size_t length)
{
    struct view_object *view = PyObject_New(struct view_object, state->view_type);
    if (view) {
        view->segment = segment;
        view->body = body;
        view->length = (Py_ssize_t)length;
    } else {
        mpq_segment_release(segment);
    }
    return (PyObject *)view;
}

static int view_buffer(PyObject *object, Py_buffer *buffer, int flags)
{
    struct view_object *self = (struct view_object *)object;
    union {
        const uint8_t *shared;
        void *buffer;
        /* The union drops `const`, which is safe because the buffer is exported as read-only. */
    } memory = {.shared = self->body};
    return PyBuffer_FillInfo(buffer, object, memory.buffer, self->length, 1, flags);
}

static void view_dealloc(PyObject *object)
{
    mpq_segment_release(((struct view_object *)object)->segment);
    object_free(object);
}

static PyType_Slot view_slots[] = {
    {Py_tp_doc, "Keeps a segment mapped while a memoryview refers to it."},
    {Py_tp_dealloc, view_dealloc},
    {Py_bf_getbuffer, view_buffer},
    {},
};

PyType_Spec view_spec = {
    .name = "mpqueue._native.View",
    .basicsize = sizeof(struct view_object),
    .flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_DISALLOW_INSTANTIATION,
    .slots = view_slots,
};
