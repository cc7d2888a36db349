/* state.c - Find the module state and fill its caches.
 *
 * The module state holds the types and cached objects of one imported copy of the extension.
 *
 * I1. `state_definition` is set before any of the extension's types is created. */
#include "python/support/state.h"

#include <stdarg.h>

const PyModuleDef *state_definition;

struct state *state_of(PyTypeObject *type)
{
    /* A Python subclass has no module state, so search its bases for one of this module's types. */
    for (; type; type = PyType_GetSlot(type, Py_tp_base)) {
        PyObject *module = PyType_GetModule(type);
        if (!module)
            PyErr_Clear();
        else if (PyModule_GetDef(module) == state_definition)
            return PyModule_GetState(module);
    }
    PyErr_SetString(PyExc_TypeError, "the class must derive from an mpqueue type");
    return NULL;
}

PyObject *function_import(PyObject **cache, const char *module_name, const char *name)
{
    if (!*cache) {
        PyObject *module = PyImport_ImportModule(module_name);
        PyObject *function = module ? PyObject_GetAttrString(module, name) : NULL;
        Py_XDECREF(module);
        if (!function)
            return NULL;
        field_replace(cache, function);
    }
    return *cache;
}

PyObject *function_call(const char *module_name, const char *name, const char *format, ...)
{
    PyObject *function = NULL;
    va_list values;
    va_start(values, format);
    PyObject *args =
        function_import(&function, module_name, name) ? Py_VaBuildValue(format, values) : NULL;
    va_end(values);
    PyObject *result = args ? PyObject_CallObject(function, args) : NULL;
    Py_XDECREF(args);
    Py_XDECREF(function);
    return result;
}
