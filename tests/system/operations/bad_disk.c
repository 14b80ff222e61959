/* Loaded into a node: its disk is slow, stuck, low, full or rejects snapshots while a file
   $BAD_DISK/PID.FAULT exists. If $SYNC_MS is set, every sync takes that much longer. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/statvfs.h>
#include <sys/syscall.h>
#include <unistd.h>

static int is(const char *fault) {
    char path[4096];
    snprintf(path, sizeof path, "%s/%d.%s", getenv("BAD_DISK"), getpid(), fault);
    return access(path, F_OK) == 0;
}

static void delay(void) {
    if (getenv("SYNC_MS")) usleep(1000 * atoi(getenv("SYNC_MS")));
}

int fsync(int file) {
    delay();
    return syscall(SYS_fsync, file);
}

int fdatasync(int file) {
    delay();
    if (is("slow")) usleep(70000);
    while (is("stuck")) usleep(10000);
    return syscall(SYS_fdatasync, file);
}

int renameat(int from_dir, const char *from, int to_dir, const char *to) {
    if (is("nosnap") && strstr(to, ".snap")) return errno = EIO, -1;
    return syscall(SYS_renameat2, from_dir, from, to_dir, to, 0);
}

int statvfs64(const char *path, struct statvfs64 *result) {
    int (*real)(const char *, struct statvfs64 *) = dlsym(RTLD_NEXT, "statvfs64");
    int status = real(path, result);
    if (is("low")) result->f_bavail = 0;
    return status;
}

int posix_fallocate64(int file, off64_t at, off64_t size) {
    return is("full") ? ENOSPC : syscall(SYS_fallocate, file, 0, at, size) ? errno : 0;
}
