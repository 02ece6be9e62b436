"""Helpers for tests of acknowledgement levels: they pause nodes and wait for links."""

import signal
from contextlib import contextmanager

from support.cluster import poll

# Enough for a busy machine, and short enough to wait for in a test.
TIMEOUT_MS = 1_500


@contextmanager
def stopped(node):
    """Pauses a node with SIGSTOP for the duration of the block."""
    node.child.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        node.child.send_signal(signal.SIGCONT)


def wait_linked(cluster, size=3):
    """Waits until every node is linked to all others."""
    for node in cluster:
        poll(lambda: node.get("/health").json()["peers_linked"] == size - 1, 20, f"{node.name} is linked to all")
        poll(lambda: node.reachable() == size, 20, f"{node.name} reaches all")
