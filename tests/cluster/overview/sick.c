/* Preloaded into a node, this makes its disk slow or its wall clock late.
 *
 *   SICK_SYNC_MS   milliseconds that each fdatasync takes longer
 *   SICK_LATE_S    seconds by which the wall clock is behind
 */
#define _GNU_SOURCE
#include <stdlib.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static long setting(const char *name) {
    const char *value = getenv(name);
    return value ? atol(value) : 0;
}

int fdatasync(int file) {
    usleep(setting("SICK_SYNC_MS") * 1000);
    return syscall(SYS_fdatasync, file);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    int failed = syscall(SYS_clock_gettime, clock, time);
    if (!failed && clock == CLOCK_REALTIME) time->tv_sec -= setting("SICK_LATE_S");
    return failed;
}
