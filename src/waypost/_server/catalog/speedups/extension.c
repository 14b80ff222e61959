/* The module definition and argument parsing. _extension.pyi documents the functions. */
#include "extension.h"

struct Names names;

static bool span_of(PyObject *bytes, Span *span) {
    Py_ssize_t size;
    if (PyBytes_AsStringAndSize(bytes, (char **)&span->at, &size) < 0)
        return false;
    span->size = size;
    return true;
}

/* Return a cached str for a service name. Names repeat often, and a str caches its hash. */
static PyObject *cached_text(Span text) {
    enum { SLOTS = 4096, CHARS_MAX = 256 };
    static struct {
        PyObject *object;
        Span text; /* Points into `object`. */
    } cache[SLOTS];
    if (text.size > CHARS_MAX)
        return new_text(text);
    size_t slot = 0;
    for (size_t i = 0; i < text.size; i++)
        slot = 33 * slot + text.at[i];
    slot %= SLOTS;
    if (!cache[slot].object || !equal(cache[slot].text, text)) {
        OWNED *object = new_text(text);
        const char *chars = object ? PyUnicode_AsUTF8AndSize(object, NULL) : NULL;
        if (!chars)
            return NULL;
        Py_XDECREF(cache[slot].object);
        cache[slot].object = Py_NewRef(object);
        cache[slot].text = (Span){chars, text.size};
    }
    return Py_NewRef(cache[slot].object);
}

bool find_place(PyObject *by_name, const Instance *instance, Place *place) {
    if (!(place->name = cached_text(instance->service)))
        return false;
    place->service = Py_XNewRef(PyDict_GetItemWithError(by_name, place->name));
    if (!place->service)
        return !PyErr_Occurred();
    if (!(place->rows = PyObject_GetAttr(place->service, names.rows)))
        return false;
    if (!(place->id = new_text(instance->id)))
        return false;
    place->row = Py_XNewRef(PyDict_GetItemWithError(place->rows, place->id));
    return place->row ? span_of(place->row, &place->row_bytes) : !PyErr_Occurred();
}

void leave_place(Place *place) {
    Py_XDECREF(place->name);
    Py_XDECREF(place->service);
    Py_XDECREF(place->rows);
    Py_XDECREF(place->id);
    Py_XDECREF(place->row);
}

static PyObject *count(PyObject *Py_UNUSED(module), PyObject *bytes) {
    Span part;
    if (!span_of(bytes, &part))
        return NULL;
    Reader in = reader_of(part, false);
    Command command;
    size_t commands = read_array(&in);
    for (size_t i = 0; i < commands && !in.has_failed; i++)
        read_command(&in, &command);
    return PyLong_FromSize_t(is_read(&in) ? commands : 0);
}

static PyObject *validate(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t given) {
    if (given != 3)
        return PyErr_Format(PyExc_TypeError, "validate() takes exactly 3 arguments");
    Span part;
    Py_ssize_t size;
    const char *session = PyUnicode_AsUTF8AndSize(args[1], &size);
    if (!session || !span_of(args[0], &part))
        return NULL;
    return validate_part(part, (Span){session, size}, args[2]);
}

static PyObject *apply(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t given) {
    if (given != 3)
        return PyErr_Format(PyExc_TypeError, "apply_part() takes exactly 3 arguments");
    Py_buffer part;
    if (PyObject_GetBuffer(args[1], &part, PyBUF_SIMPLE) < 0)
        return NULL;
    PyObject *outcomes = apply_part(args[0], (Span){part.buf, part.len}, args[2]);
    PyBuffer_Release(&part);
    return outcomes;
}

static PyMethodDef functions[] = {
    {"count", count, METH_O, NULL},
    {"validate", (PyCFunction)(void (*)(void))validate, METH_FASTCALL, NULL},
    {"apply_part", (PyCFunction)(void (*)(void))apply, METH_FASTCALL, NULL},
    {0},
};

static struct PyModuleDef module = {
    PyModuleDef_HEAD_INIT,
    .m_name = "waypost._server.catalog.speedups._extension",
    .m_size = -1,
    .m_methods = functions,
};

PyMODINIT_FUNC PyInit__extension(void) {
#define INTERN(name)                                                                               \
    if (!(names.name = PyUnicode_InternFromString(#name)))                                         \
        return NULL;
    EACH_NAME(INTERN)
    classify_characters();
    return PyModule_Create(&module);
}
