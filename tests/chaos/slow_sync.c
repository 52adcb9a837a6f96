/* Preloaded on a test machine: while /var/lib/slow exists, every fsync and fdatasync takes 350 ms longer.
   While /var/lib/slower exists, they take 4 s longer.
   While /run/stuck exists, they do not return. */
#include <sys/syscall.h>
#include <unistd.h>

static int sync_slowly(long call, int fd) {
    if (access("/var/lib/slow", F_OK) == 0) usleep(350000);
    if (access("/var/lib/slower", F_OK) == 0) sleep(4);
    while (access("/run/stuck", F_OK) == 0) usleep(10000);
    return syscall(call, fd);
}

int fsync(int fd) { return sync_slowly(SYS_fsync, fd); }
int fdatasync(int fd) { return sync_slowly(SYS_fdatasync, fd); }
