/* state.c - Find the module state and fill its caches.
 *
 * The module state holds the types and cached objects of one imported copy of the extension.
 *
 * I1. `state_definition` is set before any of the extension's types is created. */
#include "python/support/state.h"

#include <stdarg.h>

PyModuleDef *state_definition;

struct state *state_of(PyTypeObject *type)
{
    PyObject *module = PyType_GetModuleByDef(type, state_definition);
    return module ? PyModule_GetState(module) : nullptr;
}

PyObject *function_import(PyObject **cache, const char *module_name, const char *name)
{
    if (!*cache) {
        PyObject *module = PyImport_ImportModule(module_name);
        PyObject *function = module ? PyObject_GetAttrString(module, name) : nullptr;
        Py_XDECREF(module);
        if (!function)
            return nullptr;
        field_replace(cache, function);
    }
    return *cache;
}

PyObject *function_call(const char *module_name, const char *name, const char *format, ...)
{
    PyObject *function = nullptr;
    va_list values;
    va_start(values, format);
    PyObject *args =
        function_import(&function, module_name, name) ? Py_VaBuildValue(format, values) : nullptr;
    va_end(values);
    PyObject *result = args ? PyObject_CallObject(function, args) : nullptr;
    Py_XDECREF(args);
    Py_XDECREF(function);
    return result;
}
