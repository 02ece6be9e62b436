"""In a real browser, a page from another origin cannot read from a node, write to it, or consume a queued event."""

import socket

import pytest

from support.browser import Page, Site
from support.cluster import LOOPBACK, Node, free_ports, poll
from support.events import bus, topic

# The cross-origin requests that the page attempts. Each yields "no" or the data that it obtained.
ATTACK = """
Promise.all([
  fetch(`${node}/api/events`).then((reply) => reply.text(), () => "no"),
  fetch(`${node}/api/events`, {method: "POST", mode: "no-cors", body: `{"topic":"stolen","type":"a","source":"b"}`})
    .then((reply) => reply.type === "opaque" ? "no" : reply.text(), () => "no"),
  fetch(`${node}/api/context/a/b`, {method: "PUT", headers: {"Content-Type": "application/json"}, body: `{"value":1}`})
    .then((reply) => reply.text(), () => "no"),
  fetch(`${node}/api/stream?group=${group}&topic=${jobs}&ack=auto`, {method: "HEAD", mode: "no-cors"})
    .then((reply) => reply.type === "opaque" ? "no" : reply.text(), () => "no"),
  ...["/api/stream", "/api/stream/", "/api/%73tream", "/v1/events/stream"].map((path) => new Promise((done) => {
    const image = new Image();
    image.onload = () => done("an image");
    image.onerror = () => done("no");
    image.src = `${node}${path}?group=${group}&topic=${jobs}&ack=auto`;
  })),
  ...["/health", "/nothing"].flatMap((path) => ["script", "object"].map((kind) => new Promise((done) => {
    const element = document.createElement(kind);
    element.onload = () => done(`${kind} tells that there is ${path}`);
    element.onerror = () => done("no");
    element[kind === "script" ? "src" : "data"] = `${node}${path}`;
    document.body.append(element);
  }))),
  new Promise((done) => {
    const source = new EventSource(`${node}/api/stream?group=${group}&topic=${jobs}&ack=auto`);
    source.onopen = () => done("a stream");
    source.onerror = () => done("no");
  }),
  new Promise((done) => {
    const socket = new WebSocket(`${node.replace("http", "ws")}/ws`);
    socket.onopen = () => done("a socket");
    socket.onerror = () => done("no");
  }),
])
"""


def other_address() -> str | None:
    """An address of this machine besides the loopback."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            # Sends nothing; the system says which address it would use.
            probe.connect(("192.0.2.1", 9))
            return probe.getsockname()[0]
        except OSError:
            return None


@pytest.mark.parametrize("place", ["loopback", "lan"])
def test_a_cross_origin_page_cannot_read_write_or_consume(tmp_path, place):
    host = LOOPBACK if place == "loopback" else other_address()
    if not host:
        pytest.skip("this machine has no other address than the loopback")
    node = Node("n", host, free_ports(1), free_ports(1), [], "fast", tmp_path).start()
    (tmp_path / "site").mkdir()
    (tmp_path / "site" / "index.html").write_text("<!doctype html><title>evil</title>")
    try:
        if place == "lan":
            node.found()
        poll(lambda: node.get("/health").status_code == 200, 20, "it serves")
        jobs, group = topic(), "workers"
        # The group exists, its consumer has left, and a job waits in it.
        node.get(f"/api/stream?group={group}&topic={jobs}", stream=True).close()
        poll(lambda: node.get(f"/api/groups/{group}").json()["consumers"] == 0, 10, "the group has no consumers")
        job = node.emit(bus(jobs))
        with Site(tmp_path / "site") as site:
            page = Page(f"{site.url}/index.html")
            try:
                place = f"const node = '{node.url}', group = '{group}', jobs = '{jobs}';"
                assert page.run(f"(async () => {{ {place} return await {ATTACK} }})()") == ["no"] * 14
            finally:
                page.close()
        assert node.get("/api/events/topic/stolen").json() == []
        assert node.get("/api/context/a/b").status_code == 404
        state = node.get(f"/api/groups/{group}").json()
        assert state["acked"] == 0 and state["delivered"] == 0, f"{job['id']} is still there"
        # The node's own pages may call it.
        own = Page(f"{node.url}/health")
        try:
            assert own.run("fetch('api/events').then((reply) => reply.status)") == 200
        finally:
            own.close()
    finally:
        node.kill()
