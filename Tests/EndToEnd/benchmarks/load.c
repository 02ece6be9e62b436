// The load generator of bench_peers.py. It is written in C, because a Python client is slower than the servers.
//
//     load store   plain|tls SECONDS WINDOW ACK < CLIENTS
//     load publish plain|tls SECONDS WINDOW     < CLIENTS
//
// It knows no protocol. It inherits connected sockets, and reads for each a line "SOCKET GREETING_SIZE REQUEST_SIZE" that is
// followed by those two texts. It sends the greeting once, after the TLS handshake if there is one. Then it repeats the
// request, in which it replaces the digits of "@@000000000" with a sequence number.
//
// `store` keeps WINDOW requests in flight on each socket, and counts the text ACK in the responses. `publish` sends on the
// first socket, stays at most WINDOW messages ahead of the slowest other socket, and requires that each of those receives
// every number once and in order.
//
// It sends for SECONDS, and waits for the rest. Then it prints the number of messages, the elapsed seconds, and its own
// processor seconds. With a WINDOW of 1, `publish` adds the 50th and 99th percentiles of the latency, in seconds.
#define _GNU_SOURCE
#include <err.h>
#include <openssl/ssl.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <time.h>
#include <unistd.h>

enum { DIGITS = 9, SILENCE_MS = 20000 };
enum { MAX_REQUEST = 1024, MAX_NUMBERS = 2, MAX_WINDOW = 256, MAX_SOCKETS = 256, MAX_MATCH = 32, MAX_LATENCIES = 1 << 22 };

typedef struct {
    int socket;
    SSL *tls;
    char request[MAX_REQUEST], *numbers[MAX_NUMBERS];
    size_t request_size, number_count;
    long matches;
    // The end of the last read, in which a match may begin.
    char tail[MAX_MATCH];
    size_t tail_size;
} Connection;

static long sent;

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static void send_all(Connection *connection, const char *bytes, ssize_t size) {
    if (size == 0) return;
    ssize_t written = connection->tls ? SSL_write(connection->tls, bytes, size) : write(connection->socket, bytes, size);
    if (written != size) err(1, "cannot send");
}

// Returns 0 for a TLS record without data, such as a session ticket.
static ssize_t read_some(Connection *connection, char *buffer, size_t capacity) {
    ssize_t size = connection->tls ? SSL_read(connection->tls, buffer, capacity) : read(connection->socket, buffer, capacity);
    if (size > 0) return size;
    if (connection->tls && SSL_get_error(connection->tls, size) == SSL_ERROR_WANT_READ) return 0;
    errx(1, "the server closed a connection");
}

// Reads a client from the standard input, and greets its server. Returns false at the end of the input.
static bool open_connection(Connection *connection, SSL_CTX *context) {
    char greeting[MAX_REQUEST];
    size_t greeting_size;
    if (scanf("%d %zu %zu%*c", &connection->socket, &greeting_size, &connection->request_size) != 3) return false;
    if (greeting_size > MAX_REQUEST || connection->request_size > MAX_REQUEST) errx(2, "a text is longer than %d bytes", MAX_REQUEST);
    if (fread(greeting, 1, greeting_size, stdin) + fread(connection->request, 1, connection->request_size, stdin) !=
        greeting_size + connection->request_size) errx(2, "the input is incomplete");
    char *at = connection->request, *end = at + connection->request_size;
    while (connection->number_count < MAX_NUMBERS && (at = memmem(at, end - at, "@@000000000", 2 + DIGITS))) {
        connection->numbers[connection->number_count++] = at += 2;
    }
    if (context) {
        connection->tls = SSL_new(context);
        SSL_set_fd(connection->tls, connection->socket);
        if (SSL_connect(connection->tls) != 1) errx(1, "the TLS handshake failed");
        SSL_clear_mode(connection->tls, SSL_MODE_AUTO_RETRY);
    }
    send_all(connection, greeting, greeting_size);
    return true;
}

static void put_digits(char *digits, long number) {
    for (int count = DIGITS; count > 0; number /= 10) digits[--count] = '0' + number % 10;
}

static void send_requests(Connection *connection, long count) {
    static char batch[MAX_REQUEST * MAX_WINDOW];
    if (count > MAX_WINDOW) errx(1, "more responses than requests");
    for (long index = 0; index < count; index++, sent++) {
        for (size_t number = 0; number < connection->number_count; number++) put_digits(connection->numbers[number], sent);
        memcpy(batch + index * connection->request_size, connection->request, connection->request_size);
    }
    send_all(connection, batch, count * connection->request_size);
}

// Reads once, and returns how often the marker has occurred. If `is_numbered`, the next number must follow each one.
static long receive(Connection *connection, const char *marker, bool is_numbered) {
    static char buffer[1 << 18];
    memcpy(buffer, connection->tail, connection->tail_size);
    ssize_t size = read_some(connection, buffer + connection->tail_size, sizeof buffer - connection->tail_size);
    long before = connection->matches, marker_size = strlen(marker), match_size = marker_size + (is_numbered ? DIGITS : 0);
    char *at = buffer, *end = buffer + connection->tail_size + size;
    for (; (at = memchr(at, marker[0], end - at)) && end - at >= match_size; at++) {
        if (memcmp(at, marker, marker_size) != 0) continue;
        long number = 0;
        for (long index = marker_size; index < match_size; index++) number = number * 10 + at[index] - '0';
        if (is_numbered && number != connection->matches) errx(1, "received message %ld instead of %ld", number, connection->matches);
        connection->matches++;
        at += match_size - 1;
    }
    connection->tail_size = at ? end - at : 0;
    if (at) memcpy(connection->tail, at, connection->tail_size);
    return connection->matches - before;
}

static long fewest_matches(const Connection *connections, int count) {
    long fewest = connections[0].matches;
    for (int index = 1; index < count; index++) {
        if (connections[index].matches < fewest) fewest = connections[index].matches;
    }
    return fewest;
}

static int compare_times(const void *left, const void *right) {
    double difference = *(const double *)left - *(const double *)right;
    return (difference > 0) - (difference < 0);
}

int main(int argc, char **argv) {
    bool publishes = argc > 1 && strcmp(argv[1], "publish") == 0;
    if (argc != (publishes ? 5 : 6)) errx(2, "wrong arguments; see the top of load.c");
    SSL_CTX *context = strcmp(argv[2], "tls") == 0 ? SSL_CTX_new(TLS_client_method()) : NULL;
    const char *marker = publishes ? "@@" : argv[5];
    int window = atoi(argv[4]), count = 0, epoll = epoll_create1(0);
    if (window > MAX_WINDOW || strlen(marker) > MAX_MATCH) errx(2, "an argument exceeds a limit in load.c");

    static Connection connections[MAX_SOCKETS];
    for (; count < MAX_SOCKETS && open_connection(&connections[count], context); count++) {
        struct epoll_event event = {EPOLLIN, {.ptr = &connections[count]}};
        if (epoll_ctl(epoll, EPOLL_CTL_ADD, connections[count].socket, &event) != 0) err(2, "socket %d", connections[count].socket);
    }
    if (!feof(stdin)) errx(2, "too many clients, or a malformed one");

    static double latencies[MAX_LATENCIES];
    long timed = 0;
    double began_processor = (double)clock() / CLOCKS_PER_SEC, began = now(), deadline = began + atof(argv[3]), last_sent = began;
    for (int index = 0; index < (publishes ? 1 : count); index++) send_requests(&connections[index], window);
    for (long completed = 0; completed < sent;) {
        struct epoll_event events[MAX_SOCKETS];
        int ready = epoll_wait(epoll, events, MAX_SOCKETS, SILENCE_MS);
        if (ready <= 0) errx(1, "%ld of %ld messages were refused or lost", sent - completed, sent);
        bool is_sending = now() < deadline;
        for (int index = 0; index < ready; index++) {
            long matches = receive(events[index].data.ptr, marker, publishes);
            if (publishes) continue;
            completed += matches;
            if (is_sending) send_requests(events[index].data.ptr, matches);
        }
        if (!publishes) continue;
        completed = fewest_matches(connections + 1, count - 1);
        if (window == 1 && completed > timed && timed < MAX_LATENCIES) {
            double received = now();
            latencies[timed++] = received - last_sent;
            last_sent = received;
        }
        if (is_sending) send_requests(&connections[0], completed + window - sent);
    }
    printf("%ld %f %f", sent, now() - began, (double)clock() / CLOCKS_PER_SEC - began_processor);
    qsort(latencies, timed, sizeof(double), compare_times);
    if (timed > 0) printf(" %.9f %.9f", latencies[timed / 2], latencies[timed * 99 / 100]);
    printf("\n");
}
