/*
 * Slows down the disk and the loading of a model in one process, and marks its connections to other nodes.
 *
 * Loaded with LD_PRELOAD. NODE_FAULTS_FILE names a file with a `struct faults`. The file is mapped, so a write
 * to it takes effect at once. NODE_FAULTS_ADDRESS is the node's own loopback address.
 */
#undef _FORTIFY_SOURCE
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

struct faults {
    /* Read by clock_shift.c. */
    int64_t clock_shift_s;
    /* Time that each fsync takes. Lowering it releases the calls that wait. */
    int64_t sync_ms;
    /* Time that ONNX Runtime needs to open a file whose path contains `slow_model`. */
    int64_t load_ms;
    char slow_model[40];
};

enum { POLL_MS = 20, ONE_LOAD_S = 10 };

static const struct faults *faults;
static struct in_addr own_address;

__attribute__((constructor)) static void start(void) {
    const char *path = getenv("NODE_FAULTS_FILE"), *address = getenv("NODE_FAULTS_ADDRESS");
    int fd = path == NULL ? -1 : open(path, O_RDONLY | O_CLOEXEC);
    void *mapped = fd < 0 ? MAP_FAILED : mmap(NULL, sizeof *faults, PROT_READ, MAP_SHARED, fd, 0);
    if (mapped == MAP_FAILED || address == NULL || inet_pton(AF_INET, address, &own_address) != 1) {
        fprintf(stderr, "node faults: NODE_FAULTS_FILE or NODE_FAULTS_ADDRESS cannot be used\n");
        abort();
    }
    close(fd);
    faults = mapped;
}

static void wait_for(const int64_t *milliseconds) {
    for (int64_t waited = 0; waited < __atomic_load_n(milliseconds, __ATOMIC_RELAXED); waited += POLL_MS) {
        usleep(POLL_MS * 1000);
    }
}

static int slow_sync(long call, int fd) {
    if (faults != NULL) {
        wait_for(&faults->sync_ms);
    }
    return (int)syscall(call, fd);
}

int fsync(int fd) { return slow_sync(SYS_fsync, fd); }

int fdatasync(int fd) { return slow_sync(SYS_fdatasync, fd); }

/* A node opens a model several times to load it, and only the first time is slow. */
static void slow_load(const char *path, const void *caller) {
    static int64_t next_s;
    Dl_info library;
    struct timespec now;
    if (faults == NULL || __atomic_load_n(&faults->load_ms, __ATOMIC_RELAXED) == 0 ||
        strstr(path, faults->slow_model) == NULL || dladdr(caller, &library) == 0 ||
        strstr(library.dli_fname, "libonnxruntime") == NULL) {
        return;
    }
    clock_gettime(CLOCK_MONOTONIC, &now);
    if (now.tv_sec >= __atomic_load_n(&next_s, __ATOMIC_RELAXED)) {
        __atomic_store_n(&next_s, now.tv_sec + ONE_LOAD_S, __ATOMIC_RELAXED);
        wait_for(&faults->load_ms);
    }
}

int open(const char *path, int flags, ...) {
    va_list rest;
    va_start(rest, flags);
    int mode = (flags & O_CREAT) != 0 || (flags & O_TMPFILE) == O_TMPFILE ? va_arg(rest, int) : 0;
    va_end(rest);
    slow_load(path, __builtin_return_address(0));
    return (int)syscall(SYS_openat, AT_FDCWD, path, flags, mode);
}

int open64(const char *path, int flags, ...) __attribute__((alias("open")));

/* Connections into the cluster's subnet come from the node's own address, by which the proxies know it. */
int connect(int fd, const struct sockaddr *to, socklen_t length) {
    const struct sockaddr_in *peer = (const struct sockaddr_in *)to;
    if (faults != NULL && length >= sizeof *peer && to->sa_family == AF_INET &&
        ntohl(peer->sin_addr.s_addr) >> 8 == ntohl(own_address.s_addr) >> 8) {
        struct sockaddr_in from = {.sin_family = AF_INET, .sin_addr = own_address};
        int on = 1, error = errno;
        /* If either call fails, the proxy looks the connection up in /proc instead. */
        setsockopt(fd, IPPROTO_IP, IP_BIND_ADDRESS_NO_PORT, &on, sizeof on);
        bind(fd, (const struct sockaddr *)&from, sizeof from);
        errno = error;
    }
    return (int)syscall(SYS_connect, fd, to, length);
}
