// A preloaded library that shifts the wall clock and the monotonic clock. The file that CLOCK_SHIFTS_FILE names has
// both shifts in seconds, and may change at any time. The fault `clock:ahead` cannot replace it: that needs a test
// build, and shifts only the wall clock.

#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <linux/futex.h>
#include <stdarg.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

struct shifts {
    int64_t wall_seconds;
    int64_t monotonic_seconds;
};

static const volatile struct shifts *shifts;
static int (*real_clock_gettime)(clockid_t, struct timespec *);
static long (*real_syscall)(long, ...);

// The constructors of other libraries may read a clock before this one has run.
__attribute__((constructor)) static void initialize(void) {
    if (shifts) {
        return;
    }
    real_clock_gettime = dlsym(RTLD_NEXT, "clock_gettime");
    real_syscall = dlsym(RTLD_NEXT, "syscall");
    int file = open(getenv("CLOCK_SHIFTS_FILE"), O_RDONLY);
    shifts = mmap(NULL, sizeof *shifts, PROT_READ, MAP_SHARED, file, 0);
    if (shifts == MAP_FAILED) {
        abort();
    }
    close(file);
}

static int64_t shift_seconds(clockid_t clock) {
    return clock == CLOCK_REALTIME ? shifts->wall_seconds : clock == CLOCK_MONOTONIC ? shifts->monotonic_seconds : 0;
}

int clock_gettime(clockid_t clock, struct timespec *now) {
    initialize();
    int result = real_clock_gettime(clock, now);
    now->tv_sec += shift_seconds(clock);
    return result;
}

// Rust's timed waits give the kernel an absolute deadline, from which the shift must be removed again.
long syscall(long number, ...) {
    initialize();
    long arguments[6];
    va_list list;
    va_start(list, number);
    for (int index = 0; index < 6; index++) {
        arguments[index] = va_arg(list, long);
    }
    va_end(list);

    struct timespec deadline;
    if (number == SYS_futex && (arguments[1] & FUTEX_CMD_MASK) == FUTEX_WAIT_BITSET && arguments[3]) {
        deadline = *(const struct timespec *)arguments[3];
        deadline.tv_sec -= shift_seconds(arguments[1] & FUTEX_CLOCK_REALTIME ? CLOCK_REALTIME : CLOCK_MONOTONIC);
        // The shift may have grown since the caller read the clock.
        if (deadline.tv_sec < 0) {
            deadline.tv_sec = 0;
        }
        arguments[3] = (long)&deadline;
    }
    return real_syscall(number, arguments[0], arguments[1], arguments[2], arguments[3], arguments[4], arguments[5]);
}
