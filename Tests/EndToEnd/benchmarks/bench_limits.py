"""Runs the probes of docs/reference/limits.md and prints the longest turn of the core for each, in CPU milliseconds.

Exits with 1 if a probe fails or a turn takes more than 500 ms. Needs Linux and a release build, named by HYPHA_BIN.

A node measures its turns in wall-clock time, which includes the time in which other processes had the processor. So this
script also requests /health continuously, and reads the CPU time of the node's main thread at each response. Both the
CPU time between two responses and the node's own `loop_lag_ms` are upper limits for the CPU time of a turn in that
interval. The smaller one is reported. On an idle machine it is exact; on a busy one it can be the sum of several turns.
"""

import argparse
import json
import math
import sys
import tempfile
import threading
import time
import traceback
from pathlib import Path

import pytest

from support import selection
from support.probes import PROBES, running
from support.probes.inputs import GET
from support.rawsocket import Wire

GOAL_MS = 500


class TurnWatcher(threading.Thread):
    """Samples one node while it is used as a context manager."""

    def __init__(self, probe, node):
        super().__init__(daemon=True)
        self.probe, self.node, self.is_stopping = probe, node, False
        self.wire = None
        self.cpu_before = self.cpu_ms()
        # For each response: the CPU time since the previous one, `loop_lag_ms`, and the probe's line at that time.
        self.samples: list[tuple[float, float, str]] = []

    def cpu_ms(self) -> float:
        return int(Path(f"/proc/{self.node.pid}/task/{self.node.pid}/schedstat").read_text().split()[0]) / 1e6

    def current_line(self) -> str:
        frames = traceback.walk_stack(sys._current_frames()[threading.main_thread().ident])
        code = self.probe.run.__code__
        return next((f"{Path(code.co_filename).name}:{line}" for frame, line in frames if frame.f_code is code), "after the probe")

    def sample(self):
        line, lag, began = self.current_line(), math.inf, time.monotonic()
        try:
            self.wire = self.wire or Wire(self.node.host, self.node.http, seconds=1)
            self.wire.send(GET("/health"))
            while not self.wire.buffer:
                try:
                    if not self.wire.fill():
                        raise ConnectionResetError
                except TimeoutError:
                    if self.is_stopping and self.cpu_ms() - self.cpu_before > 10 * GOAL_MS:
                        raise
            health = json.loads(self.wire.response().body)
            # The node reports only the turns that began in the last ten seconds.
            if time.monotonic() - began < 5:
                lag = health["loop_lag_ms"]
        except OSError:
            self.wire = None
        if self.node.running:
            now = self.cpu_ms()
            self.samples.append((now - self.cpu_before, lag, line))
            self.cpu_before = now

    def run(self):
        while not self.is_stopping:
            self.sample()
            time.sleep(0.005)
        self.sample()

    def __enter__(self):
        self.sample()
        self.start()
        return self

    def __exit__(self, *_):
        self.is_stopping = True
        self.join()
        if self.wire:
            self.wire.socket.close()

    def longest(self) -> tuple[float, str]:
        # The turn that sends a response is not over yet, so only the next response includes it in `loop_lag_ms`.
        pairs = zip(self.samples, self.samples[1:] + self.samples[-1:])
        return max(((min(cpu, max(lag, following[1])), line) for (cpu, lag, line), following in pairs), default=(0, ""))


def measure(probe) -> tuple[float, str, bool]:
    """Returns the longest turn, the line to print, and whether the probe failed."""
    began, watcher, failure = time.monotonic(), None, ""
    with tempfile.TemporaryDirectory() as directory:
        try:
            with running(probe, Path(directory)) as target, TurnWatcher(probe, target.node) as watcher:
                probe.run(target)
                target.finish()
        except (Exception, pytest.skip.Exception) as error:
            frames = traceback.extract_tb(error.__traceback__)
            place = next((frame for frame in frames if frame.name == probe.name), frames[-1])
            failure = f"\n    FAILED at {Path(place.filename).name}:{place.lineno}: {type(error).__name__} {error}"
    longest, line = watcher.longest() if watcher else (0, "")
    return longest, f"{longest:8.0f} {time.monotonic() - began:7.1f}  {probe.name:<36} {line}{failure}", bool(failure)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("texts", nargs="*", metavar="TEXT", help="run the probe of this name, or those whose name or section contains TEXT")
    speed = parser.add_mutually_exclusive_group()
    speed.add_argument("--quick", action="store_true", help="skip the slow probes")
    speed.add_argument("--slow", action="store_true", help="run only the slow probes")
    parser.add_argument("--slice", type=selection.parse_slice, default="1/1", metavar="K/N", help="run the Kth of N parts of the probes")
    options = parser.parse_args()
    names = {probe.name for probe in PROBES}

    def is_selected(probe, text: str) -> bool:
        return probe.name == text if text in names else text in probe.name or text in probe.rows[0][0]

    probes = [
        probe for probe in PROBES
        if not (options.quick if probe.slow else options.slow)
        and any(is_selected(probe, text) for text in options.texts or [""])
    ][options.slice]
    if not probes:
        parser.error("no probe matches")
    results = []
    for number, probe in enumerate(probes, 1):
        results.append(measure(probe))
        print(f"[{number}/{len(probes)}] {results[-1][1]}", file=sys.stderr, flush=True)
    print(f"{'turn ms':>8} {'total s':>7}  {'probe':<36} line of the longest turn")
    for _, line, _ in sorted(results, reverse=True):
        print(line)
    too_long, failed = sum(result[0] > GOAL_MS for result in results), sum(result[2] for result in results)
    print(f"{len(results)} probes, {too_long} with a turn above {GOAL_MS} ms, {failed} failed")
    return 1 if too_long or failed else 0


if __name__ == "__main__":
    sys.exit(main())
