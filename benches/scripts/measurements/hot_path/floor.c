// A minimal replicated log, which shows the least that a synced, replicated append costs on this machine.
//
//   floor FILE LISTENER                       a follower
//   floor FILE LISTENER FOLLOWER FOLLOWER     the leader
//
// LISTENER is the number of an inherited listening socket, and FOLLOWER that of a socket connected to a follower.
//
// A replica writes the bytes that it has received, syncs them, and replies with their count so far, in eight bytes of
// the machine's order. The leader copies its client's bytes to two followers and to a replica in a thread of its own.
// It replies to the client in the same form once two of the three have synced. The log has no framing, checksum, index
// or election, and it serves one connection.

#define _GNU_SOURCE
#include <err.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <pthread.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <unistd.h>

constexpr int REPLICAS_COUNT = 3;
constexpr ssize_t BLOCK_BYTES = 4096;
constexpr ssize_t BATCH_BYTES_MAX = 1 << 20;
// The log is a ring of this size. It is written once at the start, so that a sync changes no metadata.
constexpr off_t LOG_BYTES = 32 << 20;

typedef struct {
    int file;
    // The connection to the leader.
    int socket;
} Replica;

// The batch that this process's replica is writing. Direct I/O needs the alignment.
alignas(BLOCK_BYTES) static char batch[BATCH_BYTES_MAX];

static ssize_t check(ssize_t result, const char *operation) {
    if (result < 0) {
        err(EXIT_FAILURE, "cannot %s", operation);
    }
    return result;
}

// Returns the number of bytes received. The process outlives its connections, so that its CPU time can still be read.
static ssize_t receive(int socket, void *buffer, size_t capacity, int flags) {
    ssize_t bytes = recv(socket, buffer, capacity, flags);
    while (bytes <= 0) {
        pause();
    }
    return bytes;
}

// The sockets block, and no signal is handled, so one call sends everything.
static void send_all(int socket, const void *data, size_t bytes) { check(send(socket, data, bytes, 0), "send"); }

static int without_delay(int socket) {
    int is_on = 1;
    check(setsockopt(socket, IPPROTO_TCP, TCP_NODELAY, &is_on, sizeof is_on), "set TCP_NODELAY");
    return socket;
}

static void write_batch(int file, ssize_t bytes, off_t offset) {
    if (check(pwrite(file, batch, bytes, offset), "write the log") != bytes) {
        errx(EXIT_FAILURE, "cannot write the log: the disk is full");
    }
    check(fdatasync(file), "sync the log");
}

static int create_log(const char *path) {
    int file = check(open(path, O_WRONLY | O_CREAT | O_EXCL | O_DIRECT, 0600), "create the log");
    for (off_t offset = 0; offset < LOG_BYTES; offset += BATCH_BYTES_MAX) {
        write_batch(file, BATCH_BYTES_MAX, offset);
    }
    return file;
}

// The bytes that arrive during one sync form the next batch (group commit).
[[noreturn]] static void *run_replica(void *argument) {
    const Replica *replica = argument;
    uint64_t synced_bytes = 0;
    off_t offset = 0;
    while (true) {
        ssize_t bytes = receive(replica->socket, batch, sizeof batch, 0);
        ssize_t padded_bytes = (bytes + BLOCK_BYTES - 1) / BLOCK_BYTES * BLOCK_BYTES;
        if (offset + padded_bytes > LOG_BYTES) {
            offset = 0;
        }
        write_batch(replica->file, padded_bytes, offset);
        offset += padded_bytes;
        synced_bytes += bytes;
        send_all(replica->socket, &synced_bytes, sizeof synced_bytes);
    }
}

// Returns the socket of a new replica in this process.
static int start_local_replica(int file) {
    static Replica replica;
    int sockets[2];
    check(socketpair(AF_UNIX, SOCK_STREAM, 0, sockets), "create a socket pair");
    replica = (Replica){.file = file, .socket = sockets[0]};
    pthread_t thread;
    if (pthread_create(&thread, nullptr, run_replica, &replica) != 0) {
        errx(EXIT_FAILURE, "cannot start a thread");
    }
    return sockets[1];
}

static bool has_quorum(const uint64_t synced_bytes[REPLICAS_COUNT], uint64_t bytes) {
    int count = 0;
    for (int index = 0; index < REPLICAS_COUNT; index++) {
        count += synced_bytes[index] >= bytes;
    }
    return count > REPLICAS_COUNT / 2;
}

static void replicate(int client, const int replicas[REPLICAS_COUNT]) {
    static char records[BATCH_BYTES_MAX];
    ssize_t bytes = receive(client, records, sizeof records, 0);
    for (int index = 0; index < REPLICAS_COUNT; index++) {
        send_all(replicas[index], records, bytes);
    }
}

[[noreturn]] static void run_leader(int client, const int replicas[REPLICAS_COUNT]) {
    struct pollfd watched[REPLICAS_COUNT + 1] = {[REPLICAS_COUNT] = {.fd = client, .events = POLLIN}};
    for (int index = 0; index < REPLICAS_COUNT; index++) {
        watched[index] = (struct pollfd){.fd = replicas[index], .events = POLLIN};
    }
    uint64_t synced_bytes[REPLICAS_COUNT] = {};
    uint64_t committed_bytes = 0;
    while (true) {
        check(poll(watched, REPLICAS_COUNT + 1, -1), "poll");
        if (watched[REPLICAS_COUNT].revents) {
            replicate(client, replicas);
        }
        for (int index = 0; index < REPLICAS_COUNT; index++) {
            if (watched[index].revents) {
                receive(replicas[index], &synced_bytes[index], sizeof(uint64_t), MSG_WAITALL);
            }
        }
        for (int index = 0; index < REPLICAS_COUNT; index++) {
            if (synced_bytes[index] > committed_bytes && has_quorum(synced_bytes, synced_bytes[index])) {
                committed_bytes = synced_bytes[index];
                send_all(client, &committed_bytes, sizeof committed_bytes);
            }
        }
    }
}

int main(int arguments_count, char **arguments) {
    bool is_leader = arguments_count == 5;
    if (!is_leader && arguments_count != 3) {
        errx(EXIT_FAILURE, "usage: floor FILE LISTENER [FOLLOWER FOLLOWER]");
    }
    int file = create_log(arguments[1]);
    puts("ready");
    fflush(stdout);
    int caller = without_delay(check(accept(atoi(arguments[2]), nullptr, nullptr), "accept a connection"));
    if (!is_leader) {
        run_replica(&(Replica){.file = file, .socket = caller});
    }
    int replicas[] = {without_delay(atoi(arguments[3])), without_delay(atoi(arguments[4])), start_local_replica(file)};
    run_leader(caller, replicas);
}
