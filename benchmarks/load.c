/* A low-overhead load generator for Waypost's native protocol and for gRPC.
 *
 *     load native|grpc|nacos PORT SECONDS WINDOW < REQUESTS
 *
 * load.py builds the requests. Each connection cycles through its own list and keeps WINDOW
 * requests in flight. Every "v00000000" in a request is replaced with a counter, so that each write
 * changes something. The program prints one line after the warm-up. At the end, it prints the
 * requests per second and their p99 latency in milliseconds.
 *
 * If it is compiled with -DTLS, the program uses TLS. It does not verify the server's certificate.
 *
 * In both protocols, a frame has a nine-byte header whose last four bytes are an id.
 */
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <err.h>
#include <netinet/tcp.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <time.h>
#include <unistd.h>
#ifdef TLS
#include <openssl/ssl.h>
#endif

enum {
    HEAD = 9,
    WINDOW_MAX = 64,
    VERSIONS_MAX = 128,
    INPUT_BYTES = 1 << 16,
    SAMPLES_MAX = 1 << 24
};
enum { PING = 16, PONG = 17, WELCOME = 32, OUTCOMES = 33, RESOLVED = 34, GOING = 42 };
enum { H2_DATA = 0, H2_HEADERS = 1, H2_RESET = 3, H2_SETTINGS = 4, H2_PING = 6, H2_GOAWAY = 7 };
static const double WARM_UP_S = 1;

typedef struct {
    uint8_t *bytes, *versions[VERSIONS_MAX];
    uint32_t size, version_count;
} Request;

typedef struct {
    int socket;
    void *tls;
    Request *requests;
    uint32_t count, sent, completed, filled;
    bool is_ready, has_data;
    double sent_at[WINDOW_MAX];
    uint8_t input[INPUT_BYTES];
} Connection;

static bool is_grpc, is_nacos;
static int window;
static float samples[SAMPLES_MAX];
static size_t responses;

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static uint32_t read_number(void) {
    uint32_t number;
    if (!fread(&number, sizeof number, 1, stdin))
        errx(1, "unexpected end of input");
    return number;
}

static Request read_request(void) {
    Request request = {.size = read_number()};
    uint8_t *at = request.bytes = malloc(request.size), *end = at + request.size;
    if (!fread(at, request.size, 1, stdin))
        errx(1, "unexpected end of input");
    while (request.version_count < VERSIONS_MAX && (at = memmem(at, end - at, "v00000000", 9)))
        request.versions[request.version_count++] = ++at;
    return request;
}

static uint32_t size_of(const uint8_t *frame) {
    uint32_t first;
    memcpy(&first, frame, 4);
    return is_grpc ? HEAD + (ntohl(first) >> 8) : 4 + ntohl(first);
}

#ifdef TLS
static void start_tls(Connection *to) {
    static SSL_CTX *context;
    if (!context)
        context = SSL_CTX_new(TLS_client_method());
    to->tls = SSL_new(context);
    SSL_set_fd(to->tls, to->socket);
    if (SSL_connect(to->tls) != 1)
        errx(1, "the TLS handshake failed");
    SSL_clear_mode(to->tls, SSL_MODE_AUTO_RETRY); /* Don't block after reading a session ticket. */
}
#define WRITE(to, bytes, size) SSL_write(to->tls, bytes, size)
#define READ(from, bytes, size) SSL_read(from->tls, bytes, size)
#define HAS_NO_DATA(from, got) (SSL_get_error(from->tls, got) == SSL_ERROR_WANT_READ)
#else
static void start_tls(Connection *to) {}
#define WRITE(to, bytes, size) write(to->socket, bytes, size)
#define READ(from, bytes, size) read(from->socket, bytes, size)
#define HAS_NO_DATA(from, got) false
#endif

static void send_bytes(Connection *to, const void *bytes, size_t size) {
    if (WRITE(to, bytes, size) != (ssize_t)size)
        err(1, "write");
}

static void send_next(Connection *to) {
    Request *request = &to->requests[to->sent % to->count];
    uint32_t id = htonl(2 * to->sent + (is_nacos ? 3 : 1)); /* Nacos setup uses stream 1. */
    for (uint32_t at = 0; at < request->size; at += size_of(request->bytes + at))
        memcpy(request->bytes + at + 5, &id, 4);
    char version[16];
    snprintf(version, sizeof version, "%08u", to->sent / to->count);
    for (uint32_t i = 0; i < request->version_count; i++)
        memcpy(request->versions[i], version, 8);
    to->sent_at[to->sent++ % WINDOW_MAX] = now();
    send_bytes(to, request->bytes, request->size);
}

/* Record a response and refill the window. The handshake response is not timed. */
static void completed(Connection *from) {
    if (from->is_ready)
        samples[responses++ % SAMPLES_MAX] = now() - from->sent_at[from->completed++ % WINDOW_MAX];
    from->is_ready = true;
    while (from->sent < from->completed + window)
        send_next(from);
}

static void take_native(Connection *from, uint8_t *frame, uint32_t size) {
    uint8_t kind = frame[4];
    if (kind == PING) {
        frame[4] = PONG;
        send_bytes(from, frame, size);
    } else if (kind == OUTCOMES || kind == RESOLVED) {
        completed(from);
    } else if (kind != WELCOME && kind != GOING) {
        errx(1, "unexpected frame of kind %d: %.*s", kind, size - HEAD, frame + HEAD);
    }
}

static void take_grpc(Connection *from, uint8_t *frame, uint32_t size) {
    uint8_t kind = frame[3];
    bool is_end_or_ack = frame[4] & 1;
    if (kind == H2_RESET || kind == H2_GOAWAY)
        errx(1, "the server reset a stream or sent GOAWAY");
    if (is_nacos && kind == H2_DATA && !memmem(frame, size, "\"success\":true", 14))
        errx(1, "the server rejected a request");
    from->has_data |= kind == H2_DATA;
    if (kind == H2_HEADERS && is_end_or_ack) {
        if (!from->has_data)
            errx(1, "a gRPC call failed");
        from->has_data = false;
        completed(from);
    } else if (kind == H2_PING && !is_end_or_ack) {
        frame[4] = 1;
        send_bytes(from, frame, size);
    } else if (kind == H2_SETTINGS && !is_end_or_ack) {
        send_bytes(from, (uint8_t[HEAD]){0, 0, 0, H2_SETTINGS, 1}, HEAD);
        if (!from->is_ready)
            completed(from);
    }
}

static void receive(Connection *from) {
    ssize_t got = READ(from, from->input + from->filled, INPUT_BYTES - from->filled);
    if (got <= 0 && HAS_NO_DATA(from, got))
        return;
    if (got <= 0)
        errx(1, "the server closed the connection");
    uint8_t *at = from->input, *end = at + from->filled + got;
    for (; end - at >= HEAD && end - at >= size_of(at); at += size_of(at))
        (is_grpc ? take_grpc : take_native)(from, at, size_of(at));
    memmove(from->input, at, from->filled = end - at);
}

static void open_connection(int poll, int port) {
    Connection *to = calloc(1, sizeof *to);
    Request handshake = read_request();
    to->requests = calloc(to->count = read_number(), sizeof(Request));
    for (uint32_t i = 0; i < to->count; i++)
        to->requests[i] = read_request();
    struct sockaddr_in address = {AF_INET, htons(port), {htonl(INADDR_LOOPBACK)}, {0}};
    to->socket = socket(AF_INET, SOCK_STREAM, 0);
    if (connect(to->socket, (struct sockaddr *)&address, sizeof address))
        err(1, "connect");
    setsockopt(to->socket, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
    start_tls(to);
    epoll_ctl(poll, EPOLL_CTL_ADD, to->socket, &(struct epoll_event){EPOLLIN, {.ptr = to}});
    send_bytes(to, handshake.bytes, handshake.size);
}

static double run(int poll, double seconds) {
    struct epoll_event events[512];
    double began = now();
    for (responses = 0; now() - began < seconds;)
        for (int i = 0, count = epoll_wait(poll, events, 512, 100); i < count; i++)
            receive(events[i].data.ptr);
    return responses / (now() - began);
}

static int by_size(const void *one, const void *other) {
    return (*(float *)one > *(float *)other) - (*(float *)one < *(float *)other);
}

int main(int given, char **arguments) {
    if (given != 5 || (window = atoi(arguments[4])) > WINDOW_MAX)
        errx(2, "usage: load native|grpc|nacos PORT SECONDS WINDOW < REQUESTS");
    is_nacos = strcmp(arguments[1], "nacos") == 0;
    is_grpc = is_nacos || strcmp(arguments[1], "grpc") == 0;
    int poll = epoll_create1(0);
    for (uint32_t left = read_number(); left; left--)
        open_connection(poll, atoi(arguments[2]));
    run(poll, WARM_UP_S);
    setlinebuf(stdout);
    puts("warm");
    double rate = run(poll, atof(arguments[3]));
    size_t count = responses < SAMPLES_MAX ? responses : SAMPLES_MAX;
    qsort(samples, count, sizeof *samples, by_size);
    printf("%f %f\n", rate, 1000 * samples[count * 99 / 100]);
}
