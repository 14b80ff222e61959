/* Apply commands to the catalog by building each new row from the bytes of the command and of the
 * old row.
 *
 * The functions mirror those with the same names in catalog/instances.py. Each one handles only the
 * simple case, and otherwise calls `in_python` before it modifies anything. Refusals, takeovers,
 * checks, overrides and new services are therefore implemented only in Python.
 */
#include "extension.h"

enum { INSTANCES_PER_SERVICE_MAX = 100000 };

/* Cached references to parts of the catalog. No command replaces these objects. */
typedef struct {
    PyObject *object;
    PyObject *run_encoded; /* Runs one command in Python: (catalog, bytes) -> outcome. */
    PyObject *services, *by_name, *changes, *author; /* The ServiceTable and its fields. */
    PyObject *checked;                               /* CheckTable.instances */
    PyObject *layers;                                /* OverrideTable.layers */
    PyObject *revision_object;
    uint64_t revision, now_ms;
} Catalog;

static PyObject *attribute(PyObject *object, PyObject *name) {
    return PyErr_Occurred() ? NULL : PyObject_GetAttr(object, name);
}

static bool open_catalog(PyObject *object, Catalog *catalog) {
    OWNED *checks = attribute(object, names.checks);
    OWNED *overrides = attribute(object, names.overrides);
    OWNED *now_ms = attribute(object, names.now_ms);
    catalog->object = object;
    catalog->services = attribute(object, names.services);
    catalog->by_name = attribute(catalog->services, names.by_name);
    catalog->changes = attribute(catalog->services, names.changes);
    catalog->author = attribute(catalog->services, names.author);
    catalog->checked = attribute(checks, names.instances);
    catalog->layers = attribute(overrides, names.layers);
    catalog->revision_object = attribute(object, names.revision);
    if (PyErr_Occurred())
        return false;
    catalog->revision = PyLong_AsUnsignedLongLong(catalog->revision_object);
    catalog->now_ms = PyLong_AsUnsignedLongLong(now_ms);
    return !PyErr_Occurred();
}

static void close_catalog(Catalog *catalog) {
    Py_XDECREF(catalog->services);
    Py_XDECREF(catalog->by_name);
    Py_XDECREF(catalog->changes);
    Py_XDECREF(catalog->author);
    Py_XDECREF(catalog->checked);
    Py_XDECREF(catalog->layers);
    Py_XDECREF(catalog->revision_object);
}

#define CALL(object, ...) PyObject_CallMethodObjArgs(object, __VA_ARGS__, NULL)

static PyObject *in_python(const Catalog *catalog, const Command *command) {
    OWNED *encoded = PyBytes_FromStringAndSize(command->encoded.at, command->encoded.size);
    if (!encoded)
        return NULL;
    return PyObject_CallFunctionObjArgs(catalog->run_encoded, catalog->object, encoded, NULL);
}

/* Table updates. These mirror `put` and `remove` in catalog/tables/services.py. */

static PyObject *pack(const Record *record) {
    Writer counter = {NULL, 0};
    write_record(&counter, record);
    PyObject *row = PyBytes_FromStringAndSize(NULL, counter.size);
    if (row)
        write_record(&(Writer){PyBytes_AsString(row), 0}, record);
    return row;
}

/* Before an entry first changes a service, save a copy of it for any snapshot in progress. */
static bool begin_change(const Catalog *catalog, PyObject *service, PyObject *name) {
    OWNED *revision = PyObject_GetAttr(service, names.revision);
    if (!revision || revision == catalog->revision_object)
        return revision != NULL;
    OWNED *changed = attribute(catalog->services, names.changed);
    OWNED *captures = attribute(catalog->services, names.captures);
    if (!captures || PyDict_SetItem(changed, name, Py_None))
        return false;
    if (PyList_Size(captures)) {
        OWNED *kept = CALL(catalog->services, names.keep, service);
        if (!kept)
            return false;
    }
    return PyObject_SetAttr(service, names.revision, catalog->revision_object) == 0;
}

static bool count_instances(const Catalog *catalog, long more) {
    OWNED *before = PyObject_GetAttr(catalog->services, names.instance_count);
    OWNED *after = before ? PyLong_FromLong(PyLong_AsLong(before) + more) : NULL;
    return after && PyObject_SetAttr(catalog->services, names.instance_count, after) == 0;
}

/* Store and record a change. `kind` is `names.up`, `names.changed` or `names.down`. */
static bool change(const Catalog *catalog, const Place *place, PyObject *kind, Record *record) {
    record->revision = catalog->revision;
    OWNED *row = pack(record);
    OWNED *item = row ? PyTuple_Pack(4, place->name, kind, catalog->author, row) : NULL;
    if (!item || !begin_change(catalog, place->service, place->name) ||
        PyList_Append(catalog->changes, item))
        return false;
    if (kind == names.down)
        return PyDict_DelItem(place->rows, place->id) == 0 && count_instances(catalog, -1);
    if (PyDict_SetItem(place->rows, place->id, row))
        return false;
    return kind == names.changed || count_instances(catalog, 1);
}

/* Command handlers. Each returns the outcome of its command. */

static PyObject *register_new(const Catalog *catalog, const Command *command, const Place *place) {
    const Instance *given = &command->instance;
    bool is_full = PyDict_Size(place->rows) >= INSTANCES_PER_SERVICE_MAX;
    if (given->incarnation || given->node.size || is_full)
        return in_python(catalog, command);
    OWNED *sessions = NULL;
    OWNED *session = NULL;
    if (command->session.size) {
        OWNED *session_id = new_text(command->session);
        sessions = attribute(catalog->object, names.sessions);
        if (!sessions || !(session = CALL(sessions, names.find, session_id)))
            return NULL;
        if (session == Py_None)
            return in_python(catalog, command);
    }
    OWNED *incarnation = CALL(catalog->object, names.next_serial);
    if (!incarnation)
        return NULL;
    Record record = {*given, command->health, command->why, command->session,
                     .since_ms = catalog->now_ms};
    record.instance.incarnation = PyLong_AsUnsignedLongLong(incarnation);
    if (!change(catalog, place, names.up, &record))
        return NULL;
    if (session) {
        OWNED *held =
            CALL(sessions, names.hold, session, place->name, place->id, catalog->services);
        if (!held)
            return NULL;
    }
    return Py_NewRef(incarnation);
}

/* Return true if two maps may differ only in key order, which Python would treat as equal. */
static bool may_be_reordered(Span one, Span other, bool has_texts) {
    if (one.size != other.size || equal(one, other))
        return false;
    Reader first = reader_of(one, true), second = reader_of(other, true);
    read_map(&second);
    for (size_t pairs = read_map(&first); pairs; pairs--) {
        if (!equal(read_text(&first), read_text(&second)))
            return true;
        skip_value(&first, has_texts);
        skip_value(&second, has_texts);
    }
    return false;
}

/* Copy a command's health and reason into a record. Return true if either changed. */
static bool take_health(const Catalog *catalog, const Command *command, Record *record) {
    bool has_other_health = !equal(record->health, command->health);
    bool has_other_why = !equal(record->why, command->why);
    if (has_other_health)
        record->since_ms = catalog->now_ms;
    record->health = command->health;
    record->why = command->why;
    return has_other_health || has_other_why;
}

static PyObject *register_again(const Catalog *catalog, const Command *command, const Place *place,
                                Record *record) {
    const Instance *given = &command->instance;
    Instance *held = &record->instance;
    bool has_moved = !equal(command->session, record->session) || !equal(given->node, held->node);
    bool is_reordered = may_be_reordered(given->meta, held->meta, true) ||
                        may_be_reordered(given->ports, held->ports, false);
    if (has_moved || is_reordered || equal(record->health, SPAN("draining")))
        return in_python(catalog, command);
    bool has_changed = !equal(given->content, held->content) || !equal(given->name, held->name);
    has_changed |= take_health(catalog, command, record);
    held->content = given->content;
    held->name = given->name;
    if (has_changed && !change(catalog, place, names.changed, record))
        return NULL;
    return PyLong_FromUnsignedLongLong(held->incarnation);
}

static PyObject *set_health(const Catalog *catalog, const Command *command, const Place *place,
                            Record *record) {
    if (take_health(catalog, command, record) && !change(catalog, place, names.changed, record))
        return NULL;
    return PyLong_FromLong(0);
}

static PyObject *deregister(const Catalog *catalog, const Command *command, const Place *place,
                            Record *record) {
    OWNED *owners = attribute(catalog->object, names.owners);
    OWNED *owned = attribute(owners, names.owned);
    if (!owned)
        return NULL;
    bool is_last = PyDict_Size(place->rows) == 1;
    if (is_last || record->instance.node.size || PyDict_Size(owned))
        return in_python(catalog, command);
    record->why = SPAN("deregistered");
    return change(catalog, place, names.down, record) ? PyLong_FromLong(0) : NULL;
}

/* Return 1 if a table has an entry for the instance, 0 if not, and -1 on error. */
static int is_in(PyObject *table, const Place *place) {
    if (PyDict_Size(table) == 0)
        return 0;
    OWNED *key = PyTuple_Pack(2, place->name, place->id);
    return key ? PyDict_Contains(table, key) : -1;
}

static PyObject *run(const Catalog *catalog, const Command *command) {
    OWNED_PLACE place = {0};
    if (!find_place(catalog->by_name, &command->instance, &place))
        return NULL;
    int is_overridden = place.service ? is_in(catalog->layers, &place) : 0;
    if (is_overridden)
        return is_overridden < 0 ? NULL : in_python(catalog, command);
    if (place.service && !place.row && command->tag == REGISTER)
        return register_new(catalog, command, &place);
    Record record;
    if (!place.row || !read_record(place.row_bytes, &record))
        return in_python(catalog, command);
    int is_checked = is_in(catalog->checked, &place);
    if (is_checked < 0)
        return NULL;
    uint64_t named = command->instance.incarnation;
    if (is_checked || record.suspect || (named && named != record.instance.incarnation))
        return in_python(catalog, command);
    switch (command->tag) {
    case REGISTER:
        return register_again(catalog, command, &place, &record);
    case SET_HEALTH:
        return set_health(catalog, command, &place, &record);
    default:
        return deregister(catalog, command, &place, &record);
    }
}

static PyObject *run_all(PyObject *object, PyObject *run_encoded, const Command *commands,
                         size_t count) {
    __attribute__((cleanup(close_catalog))) Catalog catalog = {.run_encoded = run_encoded};
    OWNED *outcomes = PyList_New(count);
    if (!outcomes || !open_catalog(object, &catalog))
        return NULL;
    for (size_t i = 0; i < count; i++) {
        PyObject *outcome = run(&catalog, &commands[i]);
        if (!outcome || PyList_SetItem(outcomes, i, outcome)) /* Steals the reference. */
            return NULL;
    }
    return Py_NewRef(outcomes);
}

PyObject *apply_part(PyObject *object, Span part, PyObject *run_encoded) {
    /* Parse all commands before applying any, because a write falls back to Python as a whole. */
    Reader in = reader_of(part, true); /* All strings in the log are valid UTF-8. */
    size_t count = read_array(&in);
    Command *commands = PyMem_Malloc(count * sizeof(Command));
    if (!commands)
        return PyErr_NoMemory();
    for (size_t i = 0; i < count && !in.has_failed; i++)
        read_command(&in, &commands[i]);
    PyObject *outcomes =
        is_read(&in) ? run_all(object, run_encoded, commands, count) : Py_NewRef(Py_None);
    PyMem_Free(commands);
    return outcomes;
}
