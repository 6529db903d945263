/* Relays redirected TCP connections to their original targets, and delays each direction by
 * DELAY_US. Standard input is the listening socket. */

#define _GNU_SOURCE
#include <err.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/prctl.h>
#include <time.h>
#include <unistd.h>

enum { LISTENER = 0, SO_ORIGINAL_DST = 80, MAX_SOCKETS = 65536, MAX_EVENTS = 64 };

/* Bytes in transit. An empty chunk ends its direction. */
typedef struct Chunk {
    struct Chunk *next;
    int64_t due_ns;
    int target;
    size_t size;
    char bytes[];
} Chunk;

/* The delay is constant, so one queue keeps all chunks in the order of their deadlines. */
static Chunk *first, **last = &first;
static int peers[MAX_SOCKETS], is_shut_down[MAX_SOCKETS], poller;

static int64_t now_ns(void)
{
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec * INT64_C(1000000000) + time.tv_nsec;
}

static void set_option(int socket, int level, int name, int value)
{
    if (setsockopt(socket, level, name, &value, sizeof value))
        err(1, "cannot set socket option %d", name);
}

static void watch(int socket, int peer)
{
    if (socket >= MAX_SOCKETS)
        errx(1, "too many connections");
    set_option(socket, IPPROTO_TCP, TCP_NODELAY, 1);
    set_option(socket, SOL_SOCKET, SO_SNDBUFFORCE, 1 << 28); /* so that `send` does not block */
    peers[socket] = peer;
    is_shut_down[socket] = 0;
    epoll_ctl(poller, EPOLL_CTL_ADD, socket, &(struct epoll_event){EPOLLIN, {.fd = socket}});
}

static void accept_client(void)
{
    struct sockaddr_in target;
    const int client = accept(LISTENER, NULL, NULL), server = socket(AF_INET, SOCK_STREAM, 0);
    set_option(server, SOL_SOCKET, SO_MARK, 1); /* exempts the connection from the redirection */
    if (getsockopt(client, SOL_IP, SO_ORIGINAL_DST, &target, &(socklen_t){sizeof target}) ||
        connect(server, (struct sockaddr *)&target, sizeof target)) {
        close(client);
        close(server);
        return;
    }
    watch(client, server);
    watch(server, client);
}

static void receive(int socket)
{
    static char buffer[1 << 18];
    const ssize_t received = read(socket, buffer, sizeof buffer);
    const size_t size = received > 0 ? (size_t)received : 0;
    if (!size)
        epoll_ctl(poller, EPOLL_CTL_DEL, socket, NULL);
    Chunk *chunk = malloc(sizeof *chunk + size);
    if (!chunk)
        err(1, "cannot queue %zu bytes", size);
    *chunk = (Chunk){NULL, now_ns() + 1000L * DELAY_US, peers[socket], size};
    memcpy(chunk->bytes, buffer, size);
    *last = chunk;
    last = &chunk->next;
}

static void deliver_first(void)
{
    Chunk *chunk = first;
    const int target = chunk->target;
    if (!(first = chunk->next))
        last = &first;
    if (chunk->size) {
        send(target, chunk->bytes, chunk->size, MSG_NOSIGNAL); /* a reset also fails `read` */
    } else if (is_shut_down[peers[target]]) {
        close(target);
        close(peers[target]);
    } else {
        shutdown(target, SHUT_WR);
        is_shut_down[target] = 1;
    }
    free(chunk);
}

int main(void)
{
    prctl(PR_SET_TIMERSLACK, 1000);
    poller = epoll_create1(0);
    watch(LISTENER, -1);
    for (;;) {
        struct epoll_event events[MAX_EVENTS];
        const int64_t wait_ns = first ? first->due_ns - now_ns() : 0;
        const struct timespec timeout = {0, wait_ns > 0 ? wait_ns : 0};
        const int count = epoll_pwait2(poller, events, MAX_EVENTS, first ? &timeout : NULL, NULL);
        if (count < 0)
            err(1, "cannot poll the sockets");
        for (int i = 0; i < count; i++) {
            if (events[i].data.fd == LISTENER)
                accept_client();
            else
                receive(events[i].data.fd);
        }
        while (first && first->due_ns <= now_ns())
            deliver_first();
    }
}
