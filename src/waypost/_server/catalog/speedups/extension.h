/* Shared declarations for reference counting, interned names and instance lookup.
 *
 * The extension uses only the stable ABI, so one build works with CPython 3.11 and later. Unless
 * documented otherwise, a function that returns NULL or false has set a Python exception.
 */
#pragma once

#define Py_LIMITED_API 0x030b0000
#include <Python.h>

#include "commands.h"

/* An OWNED variable releases its reference when it goes out of scope. */
static inline void release_ref(PyObject **object) { Py_XDECREF(*object); }
#define OWNED __attribute__((cleanup(release_ref))) PyObject

/* Interned Python strings for attribute names and change kinds, such as `names.rows`. */
// clang-format off
#define EACH_NAME(DO) \
    DO(author) DO(by_name) DO(captures) DO(changed) DO(changes) DO(checks) DO(down) DO(find) \
    DO(hold) DO(instance_count) DO(instances) DO(keep) DO(layers) DO(overrides) \
    DO(next_serial) DO(now_ms) \
    DO(owned) DO(owners) DO(revision) DO(rows) DO(services) DO(sessions) DO(up)
// clang-format on
#define DECLARE(name) PyObject *name;
extern struct Names { EACH_NAME(DECLARE) } names;

/* The location of an existing or new instance in the catalog. */
typedef struct {
    PyObject *name;
    PyObject *service; /* The ServiceEntry. If NULL, all following fields are NULL too. */
    PyObject *rows;
    PyObject *id;
    PyObject *row; /* NULL for a new instance. */
    Span row_bytes;
} Place;

void leave_place(Place *place);
#define OWNED_PLACE __attribute__((cleanup(leave_place))) Place
bool find_place(PyObject *by_name, const Instance *instance, Place *place);

static inline PyObject *new_text(Span text) {
    return PyUnicode_FromStringAndSize(text.at, text.size);
}

void classify_characters(void);
PyObject *validate_part(Span part, Span session, PyObject *by_name);
PyObject *apply_part(PyObject *catalog, Span part, PyObject *run_encoded);
