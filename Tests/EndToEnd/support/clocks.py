"""Values of `Hypha-Clock`, and a preloaded library that shifts the system clocks of a process."""

import base64
import time
from pathlib import Path

from support.world import compile_preload


def token(*logs: tuple[str, int]) -> str:
    """Encodes a clock: a version byte, and then the id length, id and sequence number of each log."""
    raw = b"\x01"
    for replica, number in sorted(logs):
        raw += bytes([len(replica) // 2]) + bytes.fromhex(replica)
        while number >= 0x80:
            raw, number = raw + bytes([number & 0x7F | 0x80]), number >> 7
        raw += bytes([number])
    return base64.urlsafe_b64encode(raw).rstrip(b"=").decode()


SOURCE = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdio.h>
#include <stdlib.h>
#include <time.h>
/* How far the clock of the day is moved, and the one that goes on while the machine is suspended (clock_gettime(2)). */
int clock_gettime(clockid_t clock, struct timespec *time) {
    static int (*real)(clockid_t, struct timespec *);
    if (!real) real = dlsym(RTLD_NEXT, "clock_gettime");
    int result = real(clock, time);
    if (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE || clock == CLOCK_BOOTTIME) {
        FILE *file = fopen(getenv("CLOCK_SHIFT"), "r");
        long day = 0, uptime = 0;
        if (file) { if (fscanf(file, "%ld %ld", &day, &uptime) != 2) day = uptime = 0; fclose(file); }
        time->tv_sec += clock == CLOCK_BOOTTIME ? uptime : day;
    }
    return result;
}
"""


def compile_library(folder: Path) -> Path:
    return compile_preload(folder, "clock", SOURCE)


def pass_skew():
    """Waits until a write at any node of this machine is later than the earlier writes at all others, even without a link.

    Each node rounds its clock to milliseconds, and a request can take less than one.
    """
    time.sleep(0.02)
