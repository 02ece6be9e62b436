"""Registers agents, reads their sessions, and connects them to `/ws`."""

import json
from urllib.parse import quote

from websockets.sync.client import connect


def introduce(node, agent: str, *capabilities: str, **members):
    reply = node.request("PUT", f"/api/agents/{agent}?ack=mem:3", json={"capabilities": capabilities} | members)
    assert reply.status_code < 300, reply.text


def sessions(node, agent: str) -> list[dict]:
    """The sessions of an agent as a node shows them; none if it shows no such agent."""
    reply = node.get(f"/api/presence/{quote(agent, safe='')}")
    if reply.status_code == 404:
        assert agent in reply.json()["message"]
        return []
    assert reply.status_code == 200 and reply.json()["agent_id"] == agent, reply.text
    return reply.json()["sessions"]


def places(node, agent: str) -> list[tuple[str, str]]:
    return sorted((session["node"], session["form"]) for session in sessions(node, agent))


class Worker:
    """An agent on `/ws` that does nothing by itself."""

    def __init__(self, node, name: str, capacity: int = 1, **fields):
        self.socket = connect(f"{node.ws_url}?agent={name}", proxy=None)
        self.send("work", max=capacity, **fields)
        assert self.receive()["type"] == "working"

    def send(self, type: str, **members):
        self.socket.send(json.dumps({"type": type, "ref": type, **members}))

    def receive(self, seconds: float = 5) -> dict:
        return json.loads(self.socket.recv(timeout=seconds))
