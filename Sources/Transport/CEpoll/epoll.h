// The parts of glibc that Swift's Glibc module does not export. Header only; nothing here is compiled on its own.
// Do not include headers that Glibc exports: Swift treats a C type imported through two modules as two distinct types.
#pragma once
#include <malloc.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/signalfd.h>
#include <sys/syscall.h>
#include <linux/prctl.h>
#include <linux/stat.h>

long syscall(long number, ...);

// accept4 is declared only under _GNU_SOURCE, which would change other Glibc types, so call it directly.
static inline int cepoll_accept(int listener, void *address, unsigned int *length, int flags) {
    return (int)syscall(SYS_accept4, listener, address, length, flags);
}

// Sets O_CLOEXEC atomically, so that a child spawned by another thread cannot inherit the pipe. Needs _GNU_SOURCE too.
int pipe2(int ends[2], int flags);

// Controls the write-back of a part of a file. Needs _GNU_SOURCE too.
int sync_file_range(int file, long offset, long count, unsigned int flags);

// Sets the working directory of a spawned process (glibc 2.29). `actions` points to a posix_spawn_file_actions_t.
int posix_spawn_file_actions_addchdir_np(void *actions, const char *path);

// Returns a file's creation time in nanoseconds since the Unix epoch, or 0 if the file system does not record it.
static inline unsigned long long cepoll_birth(int file) {
    struct statx about;
    const int empty_path = 0x1000;  // AT_EMPTY_PATH, which fcntl.h declares only under _GNU_SOURCE
    if (syscall(SYS_statx, file, "", empty_path, STATX_BTIME, &about) != 0) return 0;
    if (!(about.stx_mask & STATX_BTIME) || about.stx_btime.tv_sec < 0) return 0;
    return (unsigned long long)about.stx_btime.tv_sec * 1000000000ULL + about.stx_btime.tv_nsec;
}

// prctl(2) with one argument. Swift cannot call the variadic function.
static inline int cepoll_prctl(int option, unsigned long value) { return (int)syscall(SYS_prctl, option, value, 0UL, 0UL, 0UL); }
