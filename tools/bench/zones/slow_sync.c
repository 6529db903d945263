/* A library for LD_PRELOAD that adds DELAY_US to every durable write, as a network volume does. */

#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

/* The sleep resumes after a signal, because PostgreSQL's processes wake each other with signals. */
static void delay(void)
{
    struct timespec left = {DELAY_US / 1000000, DELAY_US % 1000000 * 1000L};
    while (clock_nanosleep(CLOCK_MONOTONIC, 0, &left, &left) == EINTR)
        continue;
}

int fsync(int file)
{
    delay();
    return (int)syscall(SYS_fsync, file);
}

int fdatasync(int file)
{
    delay();
    return (int)syscall(SYS_fdatasync, file);
}

/* LMDB's second sync is a write of its meta page to a descriptor with O_DSYNC. */
ssize_t pwrite64(int file, const void *bytes, size_t size, off64_t offset)
{
    if (fcntl(file, F_GETFL) & O_DSYNC)
        delay();
    return syscall(SYS_pwrite64, file, bytes, size, offset);
}

ssize_t pwrite(int file, const void *bytes, size_t size, off_t offset)
{
    return pwrite64(file, bytes, size, offset);
}
