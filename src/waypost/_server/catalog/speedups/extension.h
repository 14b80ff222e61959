/* What the functions of the extension share: references, names, and finding an instance.
 *
 * Only CPython's stable ABI is used, so one build serves every version from 3.11 on.  A function
 * that returns NULL or false has set a Python exception, unless its comment says otherwise.
 */
#pragma once

#define Py_LIMITED_API 0x030b0000
#include <Python.h>

#include "commands.h"

/* A variable that is OWNED gives its reference back when it goes out of scope. */
static inline void give_back(PyObject **object) { Py_XDECREF(*object); }
#define OWNED __attribute__((cleanup(give_back))) PyObject

/* The attributes and words that are used, as Python strings: `names.rows`. */
// clang-format off
#define EACH_NAME(DO) \
    DO(author) DO(by_name) DO(captures) DO(changed) DO(changes) DO(checks) DO(down) DO(find) \
    DO(hold) DO(instance_count) DO(instances) DO(keep) DO(next_serial) DO(now_ms) \
    DO(owned) DO(owners) DO(revision) DO(rows) DO(services) DO(sessions) DO(up)
// clang-format on
#define DECLARE(name) PyObject *name;
extern struct Names { EACH_NAME(DECLARE) } names;

/* Where an instance is in the catalog, or would be. */
typedef struct {
    PyObject *name;
    PyObject *service; /* Its ServiceEntry.  If there is none, the rest is NULL, too. */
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
