/* A preloaded library that lets the harness lose a node's unsynced writes, and fail its syncs.

   Before a write to an LMDB file, it appends the old pages to `data.mdb.undo`. A sync empties that
   log, and `disk.py` applies the log after a power cut. LMDB has one writer, so the log needs no
   lock. A process that is killed in a call leaves the log as if the kernel had completed the call.

   This is not a Python module. It makes system calls directly, so it needs no dlsym. */
#define _GNU_SOURCE
#undef _FILE_OFFSET_BITS
#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

enum { PAGE = 4096, NAME = 4200 };
struct record { int64_t offset, file_bytes; char page[PAGE]; };
/* The layout of `disk.py: _Control`. The arrays are for the chain, then for all other stores. */
static volatile struct { int64_t hung, off, syncs_hung, armed[2], failed[2], retried; } *control;
static int has_failed; /* a sync of the chain has failed in this process */

/* The lock lets the harness find every process of the node, including orphans. */
__attribute__((constructor)) static void attach(void) {
    const char *path = getenv("BITNEXUS_CHAOS_DISK");
    if (!path) return;
    int file = open(path, O_RDWR | O_CLOEXEC);
    control = mmap(NULL, sizeof *control, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
    if (control == MAP_FAILED || fcntl(file, F_SETLK, &(struct flock){.l_type = F_RDLCK})) {
        perror(path);
        abort();
    }
    if (control->off) raise(SIGKILL);
}

/* Opens the undo log of an LMDB file, whose path it puts in `name`. Returns -1 for other files. */
static int open_log(int fd, char *name) {
    char link[32];
    snprintf(link, sizeof link, "/proc/self/fd/%d", fd);
    ssize_t size = control ? readlink(link, name, NAME - 8) : -1;
    if (size < 9 || memcmp(name + size - 9, "/data.mdb", 9)) return -1;
    strcpy(name + size, ".undo");
    int log = open(name, O_RDWR | O_CREAT | O_CLOEXEC, 0600);
    name[size] = 0;
    return log;
}

/* Ignores a partial record at the end, which a killed process can leave. */
static off_t end_of(int log) {
    return lseek(log, 0, SEEK_END) / sizeof(struct record) * sizeof(struct record);
}

/* Logs the pages that a write will change. Returns 0, or -1 with errno set. */
static int log_pages(int log, const char *name, off_t offset, size_t size) {
    int file = open(name, O_RDONLY | O_CLOEXEC); /* LMDB's descriptor may be write-only */
    if (file < 0) return errno == ENOENT ? 0 : -1;
    off_t file_bytes = lseek(file, 0, SEEK_END), end = end_of(log);
    int is_logged = 1;
    for (off_t at = offset / PAGE * PAGE; is_logged && at < offset + (off_t)size; at += PAGE) {
        struct record record = {at, file_bytes, {0}};
        errno = ENOSPC; /* for a short write */
        is_logged = pread(file, record.page, PAGE, at) >= 0 &&
                    syscall(SYS_pwrite64, log, &record, sizeof record, end) == sizeof record;
        end += sizeof record;
    }
    close(file);
    return is_logged ? 0 : -1;
}

static void wait_for_disk(void) {
    if (control->hung) __atomic_add_fetch(&control->syncs_hung, 1, __ATOMIC_SEQ_CST);
    while (control->hung) usleep(1000);
}

/* Call before a write at `offset`, or at the file position if `offset` is -1. */
static int before_write(int fd, const struct iovec *parts, int count, off_t offset) {
    char name[NAME];
    int log = open_log(fd, name), result = 0;
    if (log < 0) return 0;
    size_t size = 0;
    for (int part = 0; part < count; part++) size += parts[part].iov_len;
    if (fcntl(fd, F_GETFL) & O_DSYNC) wait_for_disk(); /* LMDB's meta page is durable at once */
    else result = log_pages(log, name, offset < 0 ? lseek(fd, 0, SEEK_CUR) : offset, size);
    close(log);
    return result;
}

/* A failed sync drops the dirty pages and is reported once, so a second sync succeeds. */
static int sync_file(int fd, long call) {
    char name[NAME];
    int log = open_log(fd, name);
    if (log < 0) return syscall(call, fd);
    wait_for_disk();
    int store = !strstr(name, "/chain/data.mdb");
    int fails = __atomic_exchange_n(&control->armed[store], 0, __ATOMIC_SEQ_CST) != 0;
    if (fails) __atomic_add_fetch(&control->failed[store], 1, __ATOMIC_SEQ_CST);
    if (!store && has_failed) __atomic_add_fetch(&control->retried, 1, __ATOMIC_SEQ_CST);
    has_failed |= fails && !store;
    struct record record;
    for (off_t end = fails ? end_of(log) : 0; end; end -= sizeof record) {
        if (pread(log, &record, sizeof record, end - sizeof record) != sizeof record) abort();
        if (syscall(SYS_pwrite64, fd, record.page, PAGE, record.offset) != PAGE) abort();
    }
    if (ftruncate(log, 0)) abort();
    close(log);
    return fails ? (errno = EIO, -1) : syscall(call, fd);
}

int fsync(int fd) { return sync_file(fd, SYS_fsync); }
int fdatasync(int fd) { return sync_file(fd, SYS_fdatasync); }

ssize_t writev(int fd, const struct iovec *parts, int count) {
    return before_write(fd, parts, count, -1) ? -1 : syscall(SYS_writev, fd, parts, count);
}

ssize_t pwritev(int fd, const struct iovec *parts, int count, off_t at) {
    return before_write(fd, parts, count, at) ? -1 : syscall(SYS_pwritev, fd, parts, count, at, 0L);
}

ssize_t pwrite(int fd, const void *data, size_t size, off_t at) {
    return pwritev(fd, &(struct iovec){(void *)data, size}, 1, at);
}

#ifdef __GLIBC__
ssize_t pwritev64(int, const struct iovec *, int, off_t) __attribute__((alias("pwritev")));
ssize_t pwrite64(int, const void *, size_t, off_t) __attribute__((alias("pwrite")));
#endif

_Static_assert(sizeof(off_t) == 8, "the system calls above need a 64-bit platform");
