/* Instances, records and plain commands, as places in their bytes.
 *
 * Reference: the structs of the same names in model.py and commands.py.  If one of them gets
 * another field, the lengths of its array no longer match, and Python does all the work.
 */
#pragma once

#include <math.h>

#include "msgpack.h"

enum { REGISTER = 1, DEREGISTER = 2, SET_HEALTH = 3 }; /* The tags of the commands. */
enum { INSTANCE_FIELDS = 13, RECORD_FIELDS = 7, PAIRS_MAX = 64 };

typedef struct {
    Span service, id, host, zone, version, node, name;
    uint64_t port, incarnation;
    double weight;    /* 0 if it has none. */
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
    Instance instance; /* Only `service`, `id` and `incarnation`, unless it is a registration. */
    Span session, health, why;
    Span encoded;
} Command;

INLINE void skip_value(Reader *in, bool is_text) {
    if (is_text)
        read_text(in);
    else
        read_unsigned(in);
}

/* A map with texts or numbers as values.  Python would keep only one of two equal keys. */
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

/* For NaN and -0.0, equal bytes and equal numbers are not the same thing, so both fail. */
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
    bool has_name = fields == INSTANCE_FIELDS; /* Older clients do not know the last field. */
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
    for (size_t tags = read_array(in); tags && !in->has_failed; tags--)
        read_text(in);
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

/* False for a row that has something in it that no plain command could have. */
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
