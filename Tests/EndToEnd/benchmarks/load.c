// The load generator of bench_peers.py. It is written in C, because a Python client is slower than the servers.
//
//     load store   SECONDS WINDOW ACK SOCKET...            < REQUEST
//     load publish SECONDS WINDOW PUBLISHER SUBSCRIBER...  < REQUEST
//
// It knows no protocol: it inherits connected sockets, and repeats one request, in which it replaces the digits of
// "@@000000000" with a sequence number, and any "####" with the socket's number. `store` keeps WINDOW requests in flight
// on each socket, and counts the text ACK in the responses. `publish` stays at most WINDOW messages ahead of the slowest
// subscriber, and requires that each subscriber receives every number once and in order.
//
// It sends for SECONDS, and waits for the rest. Then it prints the number of messages, the elapsed seconds, and its own
// processor seconds.
#define _GNU_SOURCE
#include <err.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <time.h>
#include <unistd.h>

enum { DIGITS = 9, MAX_REQUEST = 1024, MAX_WINDOW = 256, MAX_SOCKETS = 256, MAX_MATCH = 32, SILENCE_MS = 20000 };

typedef struct {
    int socket;
    long matches;
    // The end of the last read, in which a match may begin.
    char tail[MAX_MATCH];
    size_t tail_size;
} Connection;

static char request[MAX_REQUEST], *sequence_digits, *socket_digits;
static size_t request_size;
static long sent;

static double now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static void put_digits(char *digits, int count, long number) {
    for (; count > 0; number /= 10) digits[--count] = '0' + number % 10;
}

static void send_requests(Connection *connection, long count) {
    static char batch[MAX_REQUEST * MAX_WINDOW];
    if (count > MAX_WINDOW) errx(1, "more responses than requests");
    if (socket_digits) put_digits(socket_digits, 4, connection->socket);
    for (long index = 0; index < count; index++) {
        put_digits(sequence_digits, DIGITS, sent++);
        memcpy(batch + index * request_size, request, request_size);
    }
    ssize_t size = count * request_size;
    if (size > 0 && write(connection->socket, batch, size) != size) err(1, "cannot send");
}

// Reads once, and returns how often the marker has occurred. If `is_numbered`, the next number must follow each one.
static long receive(Connection *connection, const char *marker, bool is_numbered) {
    static char buffer[1 << 18];
    memcpy(buffer, connection->tail, connection->tail_size);
    ssize_t size = read(connection->socket, buffer + connection->tail_size, sizeof buffer - connection->tail_size);
    if (size <= 0) errx(1, "the server closed a connection");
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

int main(int argc, char **argv) {
    if (argc < 6) errx(2, "too few arguments; see the top of load.c");
    bool publishes = strcmp(argv[1], "publish") == 0;
    const char *marker = publishes ? "@@" : argv[4];
    int window = atoi(argv[3]), first = publishes ? 4 : 5, count = argc - first, epoll = epoll_create1(0);
    if (window > MAX_WINDOW || count > MAX_SOCKETS || strlen(marker) > MAX_MATCH) errx(2, "an argument exceeds a limit in load.c");
    request_size = fread(request, 1, sizeof request, stdin);
    char *mark = memmem(request, request_size, "@@000000000", 2 + DIGITS);
    if (!mark || !feof(stdin)) errx(2, "the request must contain @@000000000, and be shorter than %d bytes", MAX_REQUEST);
    sequence_digits = mark + 2;
    socket_digits = memmem(request, request_size, "####", 4);

    static Connection connections[MAX_SOCKETS];
    for (int index = 0; index < count; index++) {
        connections[index].socket = atoi(argv[first + index]);
        struct epoll_event event = {EPOLLIN, {.ptr = &connections[index]}};
        if (epoll_ctl(epoll, EPOLL_CTL_ADD, connections[index].socket, &event) != 0) err(2, "socket %s", argv[first + index]);
    }

    double began = now(), deadline = began + atof(argv[2]);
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
        if (publishes) {
            completed = fewest_matches(connections + 1, count - 1);
            if (is_sending) send_requests(&connections[0], completed + window - sent);
        }
    }
    printf("%ld %f %f\n", sent, now() - began, (double)clock() / CLOCKS_PER_SEC);
}
