/* Parse instances, records and commands into spans that point into their encoded bytes.
 *
 * These structs mirror the Python structs in the model package and commands.py. If a Python struct gains a
 * field, the array length no longer matches and all work falls back to Python.
 */
#pragma once

#include <math.h>

#include "msgpack.h"

enum { REGISTER = 1, DEREGISTER = 2, SET_HEALTH = 3 }; /* The command tags. */
enum { INSTANCE_FIELDS = 13, RECORD_FIELDS = 7, PAIRS_MAX = 64 };

typedef struct {
    Span service, id, host, zone, version, node, name;
    uint64_t port, incarnation;
    size_t tags, tag_bytes;
    double weight;    /* 0 if the instance has no weight. */
    Span meta, ports; /* Encoded maps. */
    Span address;     /* The encoded fields from `service` to `port`. */
    Span content;     /* The encoded fields from `service` to `ports`. */
} Instance;

typedef struct {
    Instance instance;
    Span health, why, session;
    uint64_t since_ms, revision;
    bool suspect;
} Record;

typedef struct {
    uint64_t tag;
    Instance instance; /* Except for REGISTER, only `service`, `id` and `incarnation` are set. */
    Span session, health, why;
    Span encoded;
} Command;

INLINE void skip_value(Reader *in, bool is_text) {
    if (is_text)
        read_text(in);
    else
        read_unsigned(in);
}

/* Read a map of strings or numbers. Fail on duplicate keys, which Python would merge. */
INLINE Span read_pairs(Reader *in, bool has_texts) {
    const char *start = in->at;
    Span keys[PAIRS_MAX];
    size_t count = read_map(in);
    expect(in, count <= PAIRS_MAX);
    for (size_t i = 0; i < count && !in->has_failed; i++) {
        keys[i] = read_text(in);
        for (size_t earlier = 0; earlier < i; earlier++)
            expect(in, !equal(keys[earlier], keys[i]));
        skip_value(in, has_texts);
    }
    return since(start, in);
}

/* Read a weight. Fail on NaN and -0.0, for which byte equality differs from numeric equality. */
INLINE double read_weight(Reader *in) {
    uint8_t head = read_byte(in);
    if (head == NIL)
        return 0;
    uint64_t bits = read_big_endian(in, 8);
    double weight;
    memcpy(&weight, &bits, sizeof weight);
    expect(in, head == FLOAT64 && !isnan(weight) && !signbit(weight));
    return weight;
}

INLINE Span read_health(Reader *in) {
    Span health = read_text(in);
    expect(in, equal(health, SPAN("passing")) || equal(health, SPAN("starting")) ||
                   equal(health, SPAN("warning")) || equal(health, SPAN("critical")) ||
                   equal(health, SPAN("draining")));
    return health;
}

INLINE void read_instance(Reader *in, Instance *instance) {
    size_t fields = read_array(in);
    bool has_name = fields == INSTANCE_FIELDS; /* Older clients omit the last field. */
    expect(in, has_name || fields == INSTANCE_FIELDS - 1);
    const char *start = in->at;
    instance->service = read_text(in);
    instance->id = read_text(in);
    instance->host = read_text(in);
    instance->port = read_unsigned(in);
    instance->address = since(start, in);
    instance->weight = read_weight(in);
    instance->zone = read_text(in);
    instance->version = read_text(in);
    instance->tags = read_array(in);
    instance->tag_bytes = 0;
    for (size_t i = 0; i < instance->tags && !in->has_failed; i++)
        instance->tag_bytes += read_text(in).size;
    instance->meta = read_pairs(in, true);
    instance->ports = read_pairs(in, false);
    instance->content = since(start, in);
    instance->incarnation = read_unsigned(in);
    instance->node = read_text(in);
    instance->name = has_name ? read_text(in) : SPAN("");
}

INLINE void read_command(Reader *in, Command *command) {
    const char *start = in->at;
    size_t fields = read_array(in);
    command->tag = read_unsigned(in);
    if (command->tag == REGISTER) {
        expect(in, fields == 5);
        read_instance(in, &command->instance);
        command->session = read_text(in);
        command->health = read_health(in);
        command->why = read_text(in);
    } else {
        bool has_health = command->tag == SET_HEALTH;
        expect(in, has_health ? fields == 6 : command->tag == DEREGISTER && fields == 4);
        command->instance.service = read_text(in);
        command->instance.id = read_text(in);
        if (has_health) {
            command->health = read_health(in);
            command->why = read_text(in);
        }
        command->instance.incarnation = read_unsigned(in);
    }
    command->encoded = since(start, in);
}

/* Parse a row. Return false if it contains a value that only the Python code can handle. */
INLINE bool read_record(Span row, Record *record) {
    Reader in = reader_of(row, true);
    expect(&in, read_array(&in) == RECORD_FIELDS);
    read_instance(&in, &record->instance);
    record->health = read_text(&in);
    record->since_ms = read_unsigned(&in);
    record->why = read_text(&in);
    record->suspect = read_byte(&in) == BOOL_TRUE;
    record->session = read_text(&in);
    record->revision = read_unsigned(&in);
    return !in.has_failed;
}

INLINE void write_record(Writer *out, const Record *record) {
    write_byte(out, FIXARRAY | RECORD_FIELDS);
    write_byte(out, FIXARRAY | INSTANCE_FIELDS);
    write_span(out, record->instance.content);
    write_unsigned(out, record->instance.incarnation);
    write_text(out, record->instance.node);
    write_text(out, record->instance.name);
    write_text(out, record->health);
    write_unsigned(out, record->since_ms);
    write_text(out, record->why);
    write_byte(out, record->suspect ? BOOL_TRUE : BOOL_FALSE);
    write_text(out, record->session);
    write_unsigned(out, record->revision);
}
