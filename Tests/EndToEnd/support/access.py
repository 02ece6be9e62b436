"""A cluster that requires a token, a secret in each kind of data, and requests that try to read it."""

import base64
import hmac
import json
import time
from urllib.parse import quote

import pytest
import requests
from websockets.exceptions import ConnectionClosed
from websockets.sync.client import connect

from support.cluster import Cluster
from support.commands import hypha, succeeded

SECRET = "rhododendron"
# Public paths: health checks, and pages without cluster data.
OPEN = {"/health", "/api/health", "/", "/docs", "/openapi.json", "/authority.pem", "/clients/hypha.mjs", "/clients/hypha.d.mts",
        "/console/{file}", "/.well-known/oauth-protected-resource", "/.well-known/oauth-protected-resource/mcp"}


class Guarded(Cluster):
    """Three nodes that require a token, with helpers for the operator's commands."""

    def __init__(self, directory, extra=(), **options):
        key = directory / "cluster.key"
        key.write_text(succeeded(hypha("key", "new")))
        self.key = str(key)
        super().__init__(3, directory, extra=["--key-file", self.key, *extra], **options)
        for node in self.nodes:
            node.session.headers["Authorization"] = "Bearer " + succeeded(
                hypha("key", "show", "--token", "--key-file", self.key)).strip()

    def operate(self, *arguments: str) -> str:
        return succeeded(hypha(*arguments, "--key-file", self.key, "--node", self.url(0)))

    def token(self, name: str, *arguments: str) -> dict[str, str]:
        return bearer(self.operate("token", "create", name, *arguments).strip())


def bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}


@pytest.fixture(scope="module")
def guarded(tmp_path_factory):
    cluster = Guarded(tmp_path_factory.mktemp("guarded")).start()
    yield cluster
    cluster.stop()


def plant(cluster) -> dict[str, str]:
    """Puts the secret word into each kind of data, and returns the names under which it can be found."""
    node = cluster[0]
    names = {"scope": "secret.a", "topic": "secret.a", "namespace": "secret", "key": "k", "pattern": SECRET,
             "trace_id": "secret-trace", "agent_id": "secret-agent", "name": "secret-agent", "agent": "secret-agent",
             "correlation_id": "secret-trace", "user": "secret-user", "plan_id": "secret-plan", "task_id": "secret-task"}

    def post(path, body, method="POST", **headers):
        reply = node.request(method, path, json=body, headers=headers)
        assert reply.status_code < 300, f"{path}: {reply.status_code} {reply.text}"
        return reply.json() if reply.content else {}

    for agent in ("secret-agent", "secret-friend"):
        post(f"/api/agents/{agent}", {"public_profile": {"about": SECRET}}, "PUT")
    names["id"] = post("/api/events", {"type": "reward", "scope": "secret.a", "trace_id": "secret-trace",
                                       "agent_id": "secret-agent",
                                       "payload": {"pattern": SECRET, "value": 1, "note": SECRET}})["id"]
    names["event"] = post("/api/events", {"topic": "secret.a", "type": "t", "source": "secret-agent", "data": SECRET,
                                          "correlation_id": "secret-trace"})["id"]
    post("/api/context/secret/k", {"value": SECRET}, "PUT")
    names["task"] = post("/api/tasks", {"id": "secret-task", "description": SECRET, "created_by": "secret-agent"})["id"]
    names["message"] = post("/api/bus/messages", {"sender": "secret-friend", "receiver": "secret-agent",
                                                  "content": SECRET, "correlation_id": "secret-trace",
                                                  "message_type": "request"})["id"]
    names["chat"] = post("/api/chats", {"chat_type": "group", "created_by": "secret-agent", "join": "invite",
                                        "participants": ["secret-agent", "secret-friend"], "topic": SECRET})["id"]
    post(f"/api/chats/{names['chat']}/messages", {"from": "secret-agent", "content": SECRET})
    names["node"] = post("/api/graph/nodes", {"type": SECRET, "data": {"a": SECRET}})["id"]
    user = {"X-User-ID": "secret-user"}
    post("/v1/memory/working/secret-plan/k", {"value": SECRET}, "PUT", **user)
    post("/v1/memory/semantic", {"content": SECRET, "knowledge_id": "k"}, **user)
    return names


def values(name: str, path: str, names: dict[str, str]) -> list[str]:
    """The planted names that could fill a path parameter."""
    if name == "id":
        return [names[kind] for kind in ("id", "event", "task", "message", "chat", "node")] + ["secret-agent"]
    if name == "name" and "groups" in path:
        return ["secret"]
    return [names.get(name, "secret")]


def read_requests(document, names):
    """Yields every GET request of the API reference, with the planted names in its path and query."""
    for path, methods in document["paths"].items():
        if "get" not in methods or path in OPEN or path.endswith("/ws"):
            continue
        targets = [path]
        while any("{" in target for target in targets):
            before, _, rest = targets[0].partition("{")
            name, _, _ = rest.partition("}")
            targets = [target.replace("{" + name + "}", quote(value, safe=""), 1)
                       for target in targets for value in values(name.rstrip("."), path, names)]
        known = document["components"]["parameters"]
        parameters = [known[p["$ref"].split("/")[-1]] if "$ref" in p else p
                      for p in methods["get"].get("parameters", [])]
        parameters = [p for p in parameters if p["in"] == "query"]
        queries = [{}] + [{p["name"]: names[p["name"]]} for p in parameters if p["name"] in names]
        required = {p["name"]: names.get(p["name"], "secret") for p in parameters if p.get("required")}
        for target in targets:
            for query in queries:
                yield path, target, required | query


def fetch(node, method: str, target: str, headers, query=None, body=None) -> tuple[int, str]:
    """Returns the status and up to 64 KiB of the body. For a stream, returns only the data that arrives immediately."""
    with requests.Session() as session:
        session.trust_env = False
        with session.request(method, node.url + target, headers=headers, params=query, json=body, stream=True,
                             timeout=(5, 0.3 if "stream" in target or "watch" in target else 10)) as reply:
            text = b""
            try:
                for chunk in reply.iter_content(4096):
                    text += chunk
                    if len(text) > 65536:
                        break
            except requests.RequestException:
                pass  # a stream does not end
            return reply.status_code, text.decode(errors="replace")


DENIED = ",".join(f"not read {kind} {pattern}" for kind, pattern in [
    ("scope", "secret.>"), ("topic", "secret.>"), ("context", "secret"), ("task", "secret-task"),
    ("agent", "secret-agent"), ("agent", "secret-friend"), ("memory", "graph"), ("memory", "*.secret-user")])


def part(value: dict | str) -> str:
    text = value if isinstance(value, str) else json.dumps(value)
    return base64.urlsafe_b64encode(text.encode()).rstrip(b"=").decode()


JWT_KEY = b"k" * 32


def encoded(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def signed(head: dict | None = None, key: bytes | None = JWT_KEY, **changes) -> str:
    """A JSON Web Token for ada. A claim that is changed to None is left out."""
    claims = {"sub": "ada", "exp": int(time.time()) + 600} | changes
    text = part(head or {"alg": "HS256"}) + "." + part({name: value for name, value in claims.items() if value is not None})
    return text + "." + (encoded(hmac.digest(key, text.encode(), "sha256")) if key else "")


def listen(node, headers, *commands, query="", seconds=1.0) -> list[dict]:
    """Sends commands on /ws, and returns all messages until the connection is idle for `seconds` or closes."""
    received = []
    with connect(node.ws_url + query, additional_headers=headers, proxy=None) as socket:
        for command in commands:
            socket.send(json.dumps(command))
        try:
            while True:
                received.append(json.loads(socket.recv(timeout=seconds)))
        except (TimeoutError, ConnectionClosed):
            return received


def status(node, method: str, path: str, headers, body=None) -> int:
    return fetch(node, method, path, headers, None, body)[0]
