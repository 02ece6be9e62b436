"""Kills nodes while they process a document, until the document is quarantined."""

import os
import signal

from support.cluster import poll

DOCUMENT = "execution/poison"
SLOT_BYTES = 4_112
# Many short steps, so that the node is often deciding the execution.
BUSY = {"id": "poison", "input": {"items": list(range(1_000))}, "steps": [
    {"id": name, "for_each": "{{input.items}}", "max_parallel": 1, "wait": {"for_ms": 5}} for name in "abc"]}


def start(node, execution):
    reply = node.post("/api/executions?wait_ms=0", execution)
    assert reply.status_code in (201, 202), reply.text


def is_deciding(node):
    """Reads the first slot of the node's marker file: an id, a length and a name."""
    slot = (node.data / "deciding").read_bytes()[:100]
    return slot[10:10 + int.from_bytes(slot[8:10], "little")] == DOCUMENT.encode()


def kill_while_deciding(nodes, number=signal.SIGABRT):
    """Freezes a node that is deciding the document, ends it with a signal if it still is, and returns it."""
    def attempt():
        for node in filter(is_deciding, nodes):
            node.child.send_signal(signal.SIGSTOP)
            os.waitpid(node.pid, os.WUNTRACED)
            if is_deciding(node):
                node.child.send_signal(number)
                node.child.send_signal(signal.SIGCONT)
                node.child.wait(60)
                node.kill()
                return node
            node.child.send_signal(signal.SIGCONT)

    return poll(attempt, 60, "a node is caught deciding", every=0)


def quarantined(node):
    return node.get("/health").json().get("quarantined", [])


def poisoned(cluster):
    """Two deaths while deciding the same execution, each followed by a restart."""
    start(cluster[0], BUSY)
    for _ in range(2):
        assert not any(quarantined(node) for node in cluster)
        kill_while_deciding(cluster.nodes).start()
        cluster.wait_ready()
    poll(lambda: all(quarantined(node) == [DOCUMENT] for node in cluster), 20, "every node shows the quarantine")
    return cluster
