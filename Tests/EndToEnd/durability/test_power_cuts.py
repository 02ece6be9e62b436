"""Nothing is acknowledged before it is on disk, with TLS, tokens and pipelined writes of mixed routes on HTTP and /ws."""

import itertools
import random
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest

from support.callers import NETWORK_HOST, NETWORK_PORT, tls_context
from support.cluster import poll
from support.durable import seed_of
from support.events import bus, message
from support.power_cuts import VOLATILE_CACHE, pipelined_commands, pipelined_requests
from support.rawsocket import WebSocketWire, Wire
from support.world import compile_preload

CUTS, WINDOW = 4, 24


def http_write(kind: str, id: str) -> tuple[str, str, dict]:
    return {
        "event": ("POST", "/api/events", bus("jobs", id=id)),
        "key": ("PUT", f"/api/context/cuts/{id}", {"value": id}),
        "task": ("POST", "/api/tasks", {"id": id, "created_by": "ada", "description": "sum"}),
        "message": ("POST", "/api/bus/messages", message("ada", "bob", id=id)),
    }[kind]


def write_over_http(token: str, rng: random.Random, acknowledged: list):
    with Wire(NETWORK_HOST, NETWORK_PORT, tls=tls_context()) as wire:
        while True:
            writes = [(rng.choice(["event", "event", "key", "task", "message"]), str(uuid.uuid4())) for _ in range(WINDOW)]
            responses = list(pipelined_requests(wire, token, [http_write(*write) for write in writes]))
            assert all(status in (200, 201) for status, _ in responses), responses
            acknowledged += writes[: len(responses)]
            if len(responses) < WINDOW:
                return


def write_over_websocket(token: str, rng: random.Random, acknowledged: list):
    with WebSocketWire(NETWORK_HOST, NETWORK_PORT, headers=(f"Authorization: Bearer {token}",), tls=tls_context()) as wire:
        while True:
            writes = [(rng.choice(["event", "event", "message"]), str(uuid.uuid4())) for _ in range(WINDOW)]
            commands = [{"type": "publish" if kind == "event" else "send", kind: http_write(kind, id)[2]} for kind, id in writes]
            responses = dict(pipelined_commands(wire, commands))
            assert all(response["type"] != "error" for response in responses.values()), responses
            acknowledged += [writes[index] for index in responses]
            if len(responses) < WINDOW:
                return


def lost_writes(networked, tmp_path, cuts: int, *variables: str) -> list:
    preload = ("env", f"LD_PRELOAD={compile_preload(tmp_path, 'cache', VOLATILE_CACHE)}", *variables)
    cluster = networked("--mailbox-size", "100000", durable=True, wrap=lambda _: preload)
    node, rng = cluster[0], random.Random(seed_of("HYPHA_POWER_CUTS_SEED"))
    ada = cluster.agent("ada", "write context cuts", role="agent")
    cluster.agent("bob")
    stored, acknowledged = set(), []
    for _ in range(cuts):
        writers = [(write, []) for write in (write_over_http, write_over_websocket) * 2]
        with ThreadPoolExecutor(len(writers)) as pool:
            futures = [pool.submit(write, ada.token, random.Random(rng.random()), done) for write, done in writers]
            try:
                poll(lambda: all(done for _, done in writers) or any(future.done() for future in futures), 30, "all writers have begun")
                time.sleep(rng.uniform(0, 0.1))
            finally:
                node.kill()
        for future in futures:
            future.result()
        assert all(done for _, done in writers)
        acknowledged += itertools.chain(*(done for _, done in writers))
        cluster.start()
        poll(lambda: node.emit(bus("restarted")), 10, "the node accepts writes")
    paths = {"event": "/api/events/", "key": "/api/context/cuts/", "task": "/api/tasks/"}
    while taken := cluster.operator.ok("POST", "/api/bus/mailbox/bob/take?max=1000"):
        stored |= {item["id"] for item in taken}
    stored |= {id for kind, id in acknowledged if kind in paths and node.get(paths[kind] + id).status_code == 200}
    return [(kind, id) for kind, id in acknowledged if id not in stored]


def test_a_power_cut_loses_no_acknowledged_write(networked, tmp_path):
    assert not lost_writes(networked, tmp_path, CUTS)


@pytest.mark.soak
def test_the_check_finds_a_sync_that_returns_early(networked, tmp_path):
    assert lost_writes(networked, tmp_path, 3 * CUTS, "SYNC_RETURNS_EARLY=1")
