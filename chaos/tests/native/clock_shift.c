/*
 * Moves the wall clock of one process.
 *
 * Loaded with LD_PRELOAD. CLOCK_SHIFT_FILE names a file of eight bytes: the
 * seconds, as a signed integer of this machine, that are added to what the wall
 * clock says. The file is mapped, so whoever writes to it moves the clock at once.
 * Monotonic clocks are left alone, as they are when a real one jumps.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

static const int64_t *shift_seconds;
/* The function of the C library, which needs no system call. */
static int (*real_clock_gettime)(clockid_t, struct timespec *);

__attribute__((constructor)) static void start(void) {
    const char *path = getenv("CLOCK_SHIFT_FILE");
    int fd = path == NULL ? -1 : open(path, O_RDONLY | O_CLOEXEC);
    void *mapped = fd < 0 ? MAP_FAILED : mmap(NULL, sizeof *shift_seconds, PROT_READ, MAP_SHARED, fd, 0);
    if (mapped == MAP_FAILED) {
        fprintf(stderr, "clock shift: CLOCK_SHIFT_FILE names no file that can be read\n");
        abort();
    }
    close(fd);
    shift_seconds = mapped;
    real_clock_gettime = (int (*)(clockid_t, struct timespec *))dlsym(RTLD_NEXT, "clock_gettime");
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    int outcome =
        real_clock_gettime != NULL ? real_clock_gettime(clock, now) : (int)syscall(SYS_clock_gettime, clock, now);
    int is_wall_clock = clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE;
    if (outcome == 0 && is_wall_clock && shift_seconds != NULL) {
        now->tv_sec += __atomic_load_n(shift_seconds, __ATOMIC_RELAXED);
    }
    return outcome;
}

int gettimeofday(struct timeval *restrict now, void *restrict zone) {
    (void)zone;
    struct timespec precise;
    int outcome = clock_gettime(CLOCK_REALTIME, &precise);
    now->tv_sec = precise.tv_sec;
    now->tv_usec = precise.tv_nsec / 1000;
    return outcome;
}

time_t time(time_t *copy) {
    struct timespec precise;
    clock_gettime(CLOCK_REALTIME, &precise);
    if (copy != NULL) {
        *copy = precise.tv_sec;
    }
    return precise.tv_sec;
}
