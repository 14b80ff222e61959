/* Reads and writes the few MessagePack values that commands and rows are made of.
 *
 * A reader takes only the shortest form of each value, which is the one that msgspec writes.  Equal
 * values therefore have equal bytes, and can be compared and copied without decoding them.
 *
 * A reader that meets anything else fails, and gives empty values from then on.  So a caller reads
 * all of its fields, and asks once at the end.  Only `take` checks bounds, and all go through it.
 *
 * Source: https://github.com/msgpack/msgpack/blob/master/spec.md
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>
#include <string.h>

/* Where all of this is inlined, a reader stays in the processor's registers. */
#define INLINE static inline __attribute__((always_inline))

enum {
    FIXMAP = 0x80,
    FIXARRAY = 0x90,
    FIXSTR = 0xa0,
    NIL = 0xc0,
    BOOL_FALSE = 0xc2,
    BOOL_TRUE = 0xc3,
    FLOAT64 = 0xcb,
    UINT8 = 0xcc,
    UINT64 = 0xcf,
    STR8 = 0xd9,
    STR16 = 0xda,
    ARRAY16 = 0xdc,
    MAP16 = 0xde,
};

/* Bytes that somebody else owns. */
typedef struct {
    const char *at;
    size_t size;
} Span;

#define SPAN(literal) ((Span){literal, sizeof(literal) - 1})

INLINE bool equal(Span one, Span other) {
    return one.size == other.size && (!one.size || memcmp(one.at, other.at, one.size) == 0);
}

typedef struct {
    const char *at;
    const char *end;
    bool is_trusted; /* It reads what was checked before, and takes any text. */
    bool has_failed;
} Reader;

INLINE Reader reader_of(Span bytes, bool is_trusted) {
    return (Reader){bytes.at, bytes.at + bytes.size, is_trusted, false};
}

INLINE void expect(Reader *in, bool is_so) {
    if (!is_so) {
        in->has_failed = true;
        in->at = in->end;
    }
}

/* Whether it has read all of its bytes without failing. */
INLINE bool is_read(const Reader *in) { return !in->has_failed && in->at == in->end; }

INLINE Span take(Reader *in, size_t size) {
    expect(in, size <= (size_t)(in->end - in->at));
    Span taken = {in->at, in->has_failed ? 0 : size};
    in->at += taken.size;
    return taken;
}

/* All that was read since the reader was at `start`. */
INLINE Span since(const char *start, const Reader *in) { return (Span){start, in->at - start}; }

INLINE uint64_t read_big_endian(Reader *in, size_t size) {
    Span bytes = take(in, size);
    uint64_t number = 0;
    for (size_t i = 0; i < bytes.size; i++)
        number = number << 8 | (uint8_t)bytes.at[i];
    return number;
}

INLINE uint8_t read_byte(Reader *in) {
    Span byte = take(in, 1);
    return byte.size ? byte.at[0] : 0;
}

/* A number that would have a shorter form if it were below `least`. */
INLINE uint64_t read_at_least(Reader *in, size_t size, uint64_t least) {
    uint64_t number = read_big_endian(in, size);
    expect(in, number >= least);
    return number;
}

INLINE uint64_t read_unsigned(Reader *in) {
    static const uint64_t LEAST[] = {1 << 7, 1 << 8, 1 << 16, 1ull << 32};
    uint8_t head = read_byte(in);
    if (head >= UINT8 && head <= UINT64)
        return read_at_least(in, 1 << (head - UINT8), LEAST[head - UINT8]);
    expect(in, head < FIXMAP);
    return head;
}

INLINE size_t read_count(Reader *in, uint8_t short_head, uint8_t long_head) {
    uint8_t head = read_byte(in);
    if (head == long_head)
        return read_at_least(in, 2, 16);
    expect(in, (head & 0xf0) == short_head);
    return head & 0x0f;
}

INLINE size_t read_array(Reader *in) { return read_count(in, FIXARRAY, ARRAY16); }

INLINE size_t read_map(Reader *in) { return read_count(in, FIXMAP, MAP16); }

INLINE bool is_printable(Span text) {
    /* Eight bytes at a time.  One of the two sums has its top bit set for a byte outside ' ' to
     * '~'. */
    const uint64_t EACH = 0x0101010101010101;
    uint64_t outside = 0, bytes;
    size_t i = 0;
    for (; i + 8 <= text.size; i += 8) {
        memcpy(&bytes, text.at + i, 8);
        outside |= (bytes - ' ' * EACH) | (bytes + EACH);
    }
    for (; i < text.size; i++)
        if (text.at[i] < ' ' || text.at[i] > '~')
            return false;
    return !(outside & 0x80 * EACH);
}

/* The characters of a text, which must be printable ASCII unless the reader trusts it. */
INLINE Span read_text(Reader *in) {
    uint8_t head = read_byte(in);
    size_t size = head & 0x1f;
    if (head == STR8)
        size = read_at_least(in, 1, 1 << 5);
    else if (head == STR16)
        size = read_at_least(in, 2, 1 << 8);
    else
        expect(in, (head & 0xe0) == FIXSTR);
    Span text = take(in, size);
    expect(in, in->is_trusted || is_printable(text));
    return text;
}

/* A writer without a buffer only counts, which tells how large the buffer must be. */
typedef struct {
    char *buffer;
    size_t size;
} Writer;

INLINE void write_span(Writer *out, Span bytes) {
    if (out->buffer && bytes.size)
        memcpy(out->buffer + out->size, bytes.at, bytes.size);
    out->size += bytes.size;
}

INLINE void write_byte(Writer *out, uint8_t byte) {
    write_span(out, (Span){(const char *)&byte, 1});
}

INLINE void write_big_endian(Writer *out, uint8_t head, int size, uint64_t number) {
    write_byte(out, head);
    while (size--)
        write_byte(out, number >> 8 * size);
}

INLINE void write_unsigned(Writer *out, uint64_t number) {
    int width = (number > UINT8_MAX) + (number > UINT16_MAX) + (number > UINT32_MAX);
    if (number < FIXMAP)
        write_byte(out, number);
    else
        write_big_endian(out, UINT8 + width, 1 << width, number);
}

/* A text that `read_text` could have given: it is shorter than 64 KiB. */
INLINE void write_text(Writer *out, Span text) {
    if (text.size < 1 << 5)
        write_byte(out, FIXSTR | text.size);
    else if (text.size < 1 << 8)
        write_big_endian(out, STR8, 1, text.size);
    else
        write_big_endian(out, STR16, 2, text.size);
    write_span(out, text);
}
