/* A reader and writer for the subset of MessagePack that commands and rows use.
 *
 * The reader accepts only the shortest encoding of each value, which is the encoding that msgspec
 * writes. Equal values therefore have equal bytes, and can be compared and copied without decoding.
 *
 * On any other input, the reader enters a failed state and returns empty values from then on. A
 * caller can thus read all fields and check for failure once at the end. All reads go through
 * `take`, which is the only function that checks bounds.
 *
 * Source: https://github.com/msgpack/msgpack/blob/master/spec.md
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>
#include <string.h>

/* Forced inlining lets the compiler keep a Reader in registers. */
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

/* A borrowed range of bytes. */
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
    bool is_trusted; /* The input is already validated, so strings are not checked. */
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

/* Return true if the reader consumed all of its input without failing. */
INLINE bool is_read(const Reader *in) { return !in->has_failed && in->at == in->end; }

INLINE Span take(Reader *in, size_t size) {
    expect(in, size <= (size_t)(in->end - in->at));
    Span taken = {in->at, in->has_failed ? 0 : size};
    in->at += taken.size;
    return taken;
}

/* Return the bytes consumed since the reader was at `start`. */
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

/* Read a number, and fail if it is below `least`, because it then has a shorter encoding. */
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
    /* Check eight bytes at a time. For a byte outside ' ' to '~', either the difference or the sum
     * has its top bit set.
     */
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

/* Read a string, which must be printable ASCII unless the input is trusted. */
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

/* A writer with a NULL buffer only counts bytes, which gives the required buffer size. */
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

/* Write a string. Like any result of `read_text`, it must be shorter than 64 KiB. */
INLINE void write_text(Writer *out, Span text) {
    if (text.size < 1 << 5)
        write_byte(out, FIXSTR | text.size);
    else if (text.size < 1 << 8)
        write_big_endian(out, STR8, 1, text.size);
    else
        write_big_endian(out, STR16, 2, text.size);
    write_span(out, text);
}
