/* An LD_PRELOAD shim that slows down a node's disk or sets its wall clock back.
 *
 *   SICK_SYNC_MS   delay added to each fdatasync, in milliseconds
 *   SICK_LATE_S    offset subtracted from the wall clock, in seconds
 *   SICK_LATE_WHILE  if set, the offset applies only while this file exists
 *   SICK_SUSPEND   if 1, the offset also applies to the boot time, as after a suspend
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
    int is_shifted = clock == CLOCK_REALTIME || (clock == CLOCK_BOOTTIME && setting("SICK_SUSPEND"));
    if (failed || !is_shifted) return failed;
    const char *flag = getenv("SICK_LATE_WHILE");
    if (!flag || access(flag, F_OK) == 0) time->tv_sec -= setting("SICK_LATE_S");
    return failed;
}
