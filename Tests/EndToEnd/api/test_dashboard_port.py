"""`hypha serve --channels` serves Aethermind's routes at the root of a port, because its dashboard has a fixed address."""

import json

import pytest
from websockets.exceptions import InvalidStatus
from websockets.sync.client import connect

from support.access import bearer
from support.cluster import LOOPBACK, free_ports, poll
from support.commands import hypha, succeeded
from support.world import call

DASHBOARD = "http://localhost:3000"


def test_the_port_has_the_dashboards_routes_and_websocket(make_cluster):
    address = f"{LOOPBACK}:{free_ports(1)}"
    node = make_cluster(1, extra=("--channels", address, "--origin", DASHBOARD)).start()[0]
    made = node.session.post(f"http://{address}/api/agents", json={"name": "poet", "model": "m"}, headers={"Origin": DASHBOARD}, timeout=20)
    assert made.status_code == 201 and made.headers["Access-Control-Allow-Origin"] == DASHBOARD, made.text
    for path in ("/api/agents", "/compat/aethermind/api/agents"):
        assert node.session.get(f"http://{address}{path}", timeout=20).json() == [made.json()]
    assert node.session.post(f"http://{address}/api/events", json={}, timeout=20).status_code == 404
    assert node.get("/api/cluster").status_code == 200, "the other port is unchanged"

    with connect(f"ws://{address}/ws", origin=DASHBOARD, proxy=None) as socket:
        assert json.loads(socket.recv(timeout=10))["type"] == "connected"
        call(node, "POST", "/api/logs", {"agent_id": "poet", "message": "a verse"})
        log = poll(lambda: (frame := json.loads(socket.recv(timeout=10)))["type"] == "log" and frame, 10, "the line arrives")
        assert log["data"]["message"] == "a verse"
    with pytest.raises(InvalidStatus, match="403"):
        connect(f"ws://{address}/ws", origin="http://stranger.example", proxy=None)


def test_the_port_requires_the_same_token_as_the_others(make_cluster, tmp_path):
    address, key = f"{LOOPBACK}:{free_ports(1)}", tmp_path / "key"
    key.write_text(succeeded(hypha("key", "new")))
    token = bearer(succeeded(hypha("key", "show", "--token", "--key-file", str(key))).strip())
    node = make_cluster(1, extra=("--channels", address, "--key-file", str(key), "--anonymous", "none"))[0].start()
    poll(node.alive, 20, "the node is ready")
    statuses = [node.session.get(f"http://{address}/api/agents", headers=headers, timeout=20).status_code for headers in ({}, token)]
    assert statuses == [401, 200]
