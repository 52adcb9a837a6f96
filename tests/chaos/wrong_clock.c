/* Preloaded on a test machine: while /run/clock-ahead exists, the wall clock of kosfs's daemons is eight hours ahead.
   The workloads keep the right time, because the oracle compares their timestamps. */
#define _GNU_SOURCE
#include <errno.h>
#include <string.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

int clock_gettime(clockid_t clock, struct timespec *time) {
    int failed = syscall(SYS_clock_gettime, clock, time), error = errno;
    const char *name = program_invocation_short_name;
    if (!failed && clock == CLOCK_REALTIME && (!strcmp(name, "fabricd") || !strcmp(name, "mount.kosfs"))
        && access("/run/clock-ahead", F_OK) == 0)
        time->tv_sec += 8 * 3600;
    errno = error;
    return failed;
}
