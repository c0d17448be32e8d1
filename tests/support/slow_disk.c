/* For LD_PRELOAD: each fsync takes a tenth of a second longer. */
#include <sys/syscall.h>
#include <unistd.h>

int fsync(int file) {
    usleep(100000);
    return syscall(SYS_fsync, file);
}
