"""A client that writes at one node and reads at another."""

from datetime import UTC, datetime, timedelta

import requests


class Across:
    """Sends writes to the first node and reads to the last. Every request waits for the earlier writes (`Hypha-Clock`).

    The methods other than `send` assert success, and return the JSON of the response.
    """

    def __init__(self, cluster):
        self.writer, self.reader = cluster[0], cluster[-1]
        self.clocks: dict[str, str] = {}

    def send(self, method: str, path: str, body=None, agent: str | None = None, node=None) -> requests.Response:
        node = node or (self.reader if method == "GET" else self.writer)
        headers = {"Hypha-Clock": ",".join(self.clocks.values()) or None, "Hypha-Agent": agent}
        response = node.request(method, path, json=body, headers=headers)
        if method != "GET" and "Hypha-Clock" in response.headers:
            self.clocks[node.name] = response.headers["Hypha-Clock"]
        return response

    def json(self, method: str, path: str, body=None, **options):
        response = self.send(method, path, body, **options)
        assert response.ok, f"{method} {path} {response.request.body} -> {response.status_code} {response.text}"
        return response.json() if response.content else None

    def get(self, path: str, **options):
        return self.json("GET", path, **options)

    def post(self, path: str, body=None, **options):
        return self.json("POST", path, body, **options)

    def put(self, path: str, body, **options):
        return self.json("PUT", path, body, **options)

    def patch(self, path: str, body, **options):
        return self.json("PATCH", path, body, **options)

    def register(self, *agents: str, **manifest):
        for agent in agents:
            self.put(f"/api/agents/{agent}", manifest)

    def take(self, agent: str) -> list[dict]:
        """Takes the messages in an agent's mailbox, at the reading node."""
        return self.post(f"/api/bus/mailbox/{agent}/take?wait_ms=5000", node=self.reader)


def pick(value: dict, fields) -> dict:
    """The given fields of an object. A missing one is omitted, so that a comparison shows it."""
    return {name: value[name] for name in fields if name in value}


def iso_time(**offset: float) -> str:
    """The current time plus an offset such as `hours=1`, in whole seconds: `2026-01-31T12:00:00Z`."""
    return (datetime.now(UTC) + timedelta(**offset)).strftime("%Y-%m-%dT%H:%M:%SZ")


def instant(text: str) -> datetime:
    return datetime.fromisoformat(text)
