"""Checks that three durable nodes stop growing under a steady load, with both lasting and ever new names.

    python -m benchmarks.check_growth [DAYS [WARM_UP_DAYS [JUMP_HOURS]]]

Each round uses the features that store data, deletes its own items, and then moves all clocks six hours ahead. The default is
120 days, of which the first 40 are the warm-up: the longest that a node keeps anything by itself is 35 days. The third node restarts
every ten days. Each jump looks like a suspension, so each node also begins a new log in every round.

The check compares the first and the last quarter of the time after the warm-up, at every node. Any failed request fails it too.
"""

import json
import statistics
import sys
import tempfile
import time
import uuid
from contextlib import ExitStack, closing
from pathlib import Path

from websockets.sync.client import connect

from benchmarks.measuring import Pipe
from support.access import bearer
from support.cluster import poll
from support.commands import hypha, succeeded
from support.memory import disk_bytes, open_descriptors, resident_bytes
from support.nats_wire import Wire, token, with_nats
from support.rawsocket import request
from support.stub_gateway import StubGateway
from support.world import DAY, HOUR, World, call, respond, settle

TEXT = "lorem ipsum dolor sit amet " * 8
# The growth that counts as level. One leaked document in each round exceeds it several times.
TOLERANCES = {"documents": 0.02, "tombstones": 0.10, "documents_bytes": 0.05, "rss": 0.05, "disk": 0.10, "descriptors": 0.10}
# The sums in the lasting items, and the amount that each round adds.
SUMS = [("/api/accounts/bank", "balance", 4), ("/api/accounts/clerk", "balance", 2), ("/api/agents/clerk/reputation", "score", 1),
        ("/api/budgets/cluster", "tokens_spent", 1)]


def events(topic: str, count: int) -> list[dict]:
    return [{"topic": f"{topic}.{index}", "type": "x", "source": "soak", "data": {"text": TEXT}} for index in range(count)]


def receive(socket, kind: str) -> dict:
    while (message := json.loads(socket.recv(timeout=30)))["type"] != kind:
        assert message["type"] != "error", message
    return message


class Round:
    """The requests between two jumps. Most names contain the round's number."""

    def __init__(self, number: int, node, ahead: int):
        self.n, self.node, self.ahead = number, node, ahead
        self.pipe = Pipe(node)
        self.ada, self.bob, self.cy = self.agents = [f"{name}-{number}" for name in ("ada", "bob", "cy")]

    def call(self, method: str, path: str, body=None, agent=None):
        """Like `support.world.call`, at a fraction of its processor time."""
        headers = f"Authorization: {self.node.session.headers['Authorization']}", *([f"Hypha-Agent: {agent}"] if agent else [])
        self.pipe.socket.sendall(request(method, path, b"" if body is None else json.dumps(body).encode(), headers))
        status, response = self.pipe.response()
        if status == 503:
            return call(self.node, method, path, body, agent)
        assert status < 300, f"{method} {path} at {self.node.name}: {status} {response}"
        return json.loads(response) if response else None

    def put_and_delete(self, path: str, body):
        self.call("PUT", path, body)
        self.call("DELETE", path)

    def complete_task(self, agent: str):
        task = poll(lambda: self.call("POST", "/api/tasks/claim", {"agent_id": agent, "wait_ms": 5_000}), 30, "a task")[0]
        self.call("POST", f"/api/tasks/{task['id']}/complete", {"agent_id": agent, "token": task["token"], "result": TEXT})

    def run(self):
        for agent in self.agents:
            self.call("PUT", f"/api/agents/{agent}", {"capabilities": [f"skill-{self.n}"]})
        for part in self.publish, self.subscribe, self.talk, self.store, self.work, self.pay, self.manage, self.use_soorma, self.use_lasting:
            part()
        for agent in self.agents:
            self.call("DELETE", f"/api/agents/{agent}")
        self.pipe.socket.close()

    def publish(self):
        self.call("POST", "/api/events", events(f"news.{self.n}", 100))
        self.call("POST", "/api/events", {"type": "proposal", "scope": f"scope.{self.n}", "trace_id": f"trace-{self.n}", "agent_id": self.ada,
                                          "payload": {"pattern": f"p{self.n}"}})
        self.call("GET", f"/api/events/topic/news.{max(0, self.n - 18)}.0")

    def subscribe(self):
        headers = {"Authorization": self.node.session.headers["Authorization"]}
        with ExitStack() as stack:
            for agent, group in (self.ada, "lasting"), (self.cy, f"group-{self.n}"):
                socket = stack.enter_context(connect(f"{self.node.ws_url}?agent={agent}", additional_headers=headers, proxy=None))
                for command in {"filter": {"topic": f"quiet.{self.n}.>"}}, {"group": group, "filter": {"topic": f"{group}.>"}}:
                    socket.send(json.dumps({"type": "subscribe", "ref": 1} | command))
                    receive(socket, "subscribed")
                self.call("POST", "/api/events", events(f"{group}.{self.n}", 5))
                for _ in range(5):
                    socket.send(json.dumps({"type": "ack", "group": group, "id": receive(socket, "event")["data"]["id"]}))
                socket.send(json.dumps({"type": "ping"}))
                receive(socket, "pong")
        self.call("DELETE", f"/api/groups/group-{self.n}")
        nats = Wire(self.node.nats, token(headers) | {"name": f"nats-{self.n}"})
        with nats.socket:
            nats.send(f"SUB s.{self.n} 1\r\nPUB s.{self.n} 2\r\nhi\r\n")
            assert nats.until(b"hi\r\n").endswith(b"hi\r\n")

    def talk(self):
        for receiver in self.bob, self.cy:
            self.call("POST", "/api/bus/messages", {"sender": self.ada, "receiver": receiver, "message_type": f"type-{self.n}", "content": TEXT})
        self.call("POST", f"/api/bus/mailbox/{self.bob}/take")
        chat = f"/api/chats/chat-{self.n}"
        self.call("POST", "/api/chats", {"id": f"chat-{self.n}", "chat_type": "group", "created_by": self.ada, "participants": self.agents[1:]})
        for agent in self.agents:
            message = self.call("POST", f"{chat}/messages", {"content": TEXT}, agent)
        self.call("POST", f"{chat}/messages/{message['id']}/read", agent=self.ada)
        self.call("DELETE", chat, agent=self.ada)
        self.call("PUT", f"/api/agents/{self.ada}/attention/dialogue-{self.n}", {})
        self.call("POST", "/api/votes", {"id": f"vote-{self.n}", "question": "?", "options": ["a", "b"], "voters": [self.ada]})
        self.call("POST", f"/api/votes/vote-{self.n}/ballots", {"agent_id": self.ada, "option": "a"})

    def store(self):
        for namespace in "global", f"run.{self.n}":
            self.put_and_delete(f"/api/context/{namespace}/key-{self.n}", {"value": TEXT})
            self.call("PUT", f"/api/context/{namespace}/brief-{self.n}", {"value": TEXT, "ttl_ms": 60_000})
            self.call("GET", f"/api/context/{namespace}?q=lorem")
        pair = [self.call("POST", "/api/graph/nodes", {"type": "t", "data": {"text": TEXT}})["id"] for _ in range(2)]
        self.call("POST", f"/api/graph/nodes/{pair[0]}/edges", {"to": pair[1], "type": "uses"})
        for id in pair:
            self.call("DELETE", f"/api/graph/nodes/{id}")
        for included in [f"part-{self.n}"], []:
            self.call("PUT", f"/api/capabilities/skill-{self.n}", {"includes": included})

    def work(self):
        workflow = f"/api/workflows/report-{self.n}"
        self.call("PUT", workflow, {"steps": [{"id": "plan", "agent_id": self.bob}, {"id": "write", "agent_id": self.bob}]})
        self.call("POST", f"{workflow}/execute?wait_ms=0", {"input": {"text": TEXT}, "labels": {"run": str(self.n)}})
        for _ in range(2):
            self.call("POST", "/api/tasks", {"created_by": self.ada, "description": TEXT, "assigned_to": self.bob})
        for _ in range(4):
            self.complete_task(self.bob)
        self.call("DELETE", workflow)
        self.put_and_delete(f"/api/schedules/brief-{self.n}", {"workflow": "nap", "cron": "0 0 1 1 *"})

    def pay(self):
        self.call("POST", f"/api/accounts/{self.ada}/grants", {"amount": 5, "id": str(uuid.uuid4())})
        self.call("POST", f"/api/accounts/{self.ada}/transfers", {"to": "bank", "amount": 5})
        self.put_and_delete(f"/api/prices/model-{self.n}", {"input": 1, "output": 1})
        self.put_and_delete(f"/api/budgets/agent/{self.ada}", {"tokens": 1_000})
        self.call("POST", "/api/costs", {"agent_id": self.ada, "model": f"model-{self.n}", "prompt_tokens": 1})

    def manage(self):
        soon = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + self.ahead + HOUR))
        self.call("POST", "/api/access/tokens", {"subject": f"brief-{self.n}", "expires_at": soon})
        made = self.call("POST", "/api/access/tokens", {"subject": f"job-{self.n}"})
        assert respond(self.node, "PUT", "/api/context/global/hot", {"value": self.n}, bearer(made["token"])).ok
        self.call("DELETE", f"/api/access/tokens/{made['id']}")
        self.put_and_delete(f"/api/access/roles/role-{self.n}", {"grants": ["read topic >"]})
        self.put_and_delete(f"/api/retention/brief.{self.n}", {"max_age_ms": 60_000})

    def use_soorma(self):
        self.put_and_delete(f"/v1/memory/working/plan-{self.n}/key", {"value": TEXT})
        id = f"item-{self.n}"
        plan = {"planId": id, "goalEvent": "g"}
        for path, body in ("task-context", {"taskId": id, "eventType": "e"}), ("plan-context", plan), ("plans", plan), ("sessions", {"sessionId": id}):
            self.call("POST", f"/v1/memory/{path}", body)
            self.call("DELETE", f"/v1/memory/{path}/{id}")
        user = {"X-Tenant-ID": "shop", "X-User-ID": f"user-{self.n}"}
        for path, body in ("semantic", {"content": f"{id} {TEXT}"}), ("episodic", {"agentId": self.ada, "role": "user", "content": TEXT}):
            assert respond(self.node, "POST", f"/v1/memory/{path}", body, user).ok
        self.call("DELETE", f"/v1/memory/admin/user/shop/shop/user-{self.n}")
        self.call("POST", "/v1/schemas", {"schemaName": id, "version": "1", "jsonSchema": {}})
        self.call("DELETE", f"/v1/schemas/{id}/versions/1")

    def use_lasting(self):
        """Changes the items that stay for the whole run, and checks that their sums are exact."""
        self.call("POST", "/api/accounts/bank/grants", {"amount": 1})
        self.call("POST", "/api/tasks", {"created_by": "bank", "description": TEXT, "assigned_to": "clerk", "reward": 2})
        self.complete_task("clerk")
        with closing(StubGateway(self.node, lambda *_: {})):
            self.call("POST", "/v1/chat/completions", {"model": "m", "messages": [], "max_tokens": 1}, "clerk")
        self.call("POST", "/api/events", {"type": "proposal", "scope": "office", "trace_id": "office", "agent_id": "clerk", "payload": {"pattern": "p"}})
        message = self.call("POST", "/api/chats/office/messages", {"content": TEXT}, "bank")
        self.call("POST", f"/api/chats/office/messages/{message['id']}/read", agent="clerk")
        self.call("POST", "/api/bus/messages", {"sender": "bank", "receiver": "clerk", "message_type": "note", "content": TEXT})
        self.call("POST", "/api/bus/mailbox/clerk/take")
        for path, field, each_round in SUMS:
            expected = each_round * (self.n + 1)
            poll(lambda: self.call("GET", path)[field] == expected, 30, f"{field} of {path} is {expected}")


def start(world: World):
    key = world.directory / "cluster.key"
    key.write_text(succeeded(hypha("key", "new")))
    operator = succeeded(hypha("key", "show", "--token", "--key-file", str(key))).strip()
    for name in "abc":
        world.machine(name, "--key-file", str(key), "--log-bytes", "1MiB", "--history-bytes", "16MiB", "--cluster-size", "3")
    for node in with_nats(world):
        node.start().session.headers.update(bearer(operator))
    settle(world.nodes)
    for agent in "bank", "clerk":
        call(world[0], "PUT", f"/api/agents/{agent}", {})
    call(world[0], "POST", "/api/chats", {"id": "office", "chat_type": "group", "created_by": "bank", "participants": ["clerk"]})
    call(world[0], "PUT", "/api/budgets/cluster", {"tokens": 1_000_000})
    call(world[0], "PUT", "/api/budgets/agent/clerk", {"tokens": 1_000_000, "per": "day"})
    call(world[0], "PUT", "/api/workflows/nap", {"steps": [{"id": "nap", "wait": {"for_ms": 10}}]})
    call(world[0], "PUT", "/api/schedules/hourly", {"workflow": "nap", "cron": "@hourly"})
    for pattern in "%3E", "hypha.%3E", "hypha.chats.%3E", "hypha.direct_messages.%3E", "hypha.accounts", "hypha.audit", "hypha.cluster":
        call(world[0], "PUT", f"/api/retention/{pattern}", {"max_age_ms": 5 * DAY * 1_000})


def sample(node) -> dict[str, float]:
    """A node's gauges, and its use of the machine."""
    lines = node.get("/metrics").text.splitlines()
    gauges = {line.split()[2] for line in lines if line.startswith("# TYPE") and line.endswith(" gauge")}
    pairs = (line.rsplit(" ", 1) for line in lines if line)
    values = {name.removeprefix("hypha_"): float(value) for name, value in pairs if name in gauges}
    return values | {"rss": resident_bytes(node.pid), "disk": disk_bytes(node.data), "descriptors": open_descriptors(node.pid)}


def run(world: World, days: int, jump: int) -> dict[str, list[dict]]:
    """Returns each node's samples, one for each round."""
    samples = {node.name: [] for node in world}
    print("day", *(f"{name:>15}" for name in TOLERANCES))
    for number in range(days * DAY // jump):
        Round(number, world[number % len(world)], number * jump).run()
        world.jump(jump)
        settle(world.nodes)
        day = (number + 1) * jump / DAY
        for node in world:
            samples[node.name].append(sample(node))
        if day % 5 == 0:
            print(f"{day:>3.0f}", *(f"{samples[world[0].name][-1][name]:>15,.0f}" for name in TOLERANCES), flush=True)
        if day % 10 == 0:
            world[2].end()
            world[2].start()
            settle(world.nodes)
    return samples


def compare(node: str, samples: list[dict]) -> list[str]:
    """Prints the checked figures and any other gauge that has grown. Returns the checked ones that are not level."""
    quarter, grown = max(1, len(samples) // 4), []
    for name in samples[-1]:
        early, late = (statistics.mean(one.get(name, 0) for one in part) for part in (samples[:quarter], samples[-quarter:]))
        has_grown = late > early * (1 + TOLERANCES.get(name, 0.10)) + 1
        if name in TOLERANCES or has_grown and not name.endswith("_seconds"):
            print(f"node {node}: {name}: {early:,.0f} -> {late:,.0f} ({(late - early) / max(early, 1):+.1%})")
        if name in TOLERANCES and has_grown:
            grown.append(f"{name} at node {node}")
    return grown


def main(days: int = 120, warm_up_days: int = 40, jump_hours: int = 6):
    began = time.monotonic()
    with tempfile.TemporaryDirectory() as directory:
        world = World(Path(directory), profile="lan")
        try:
            start(world)
            samples = run(world, days, jump_hours * HOUR)
            print("At the end:", world[0].get("/api/usage").text)
        except BaseException:
            print(*(node.log(15) for node in world), sep="\n\n")
            raise
        finally:
            world.stop()
    grown = [name for node, taken in samples.items() for name in compare(node, taken[warm_up_days * 24 // jump_hours:])]
    print(f"{days} days in {time.monotonic() - began:.0f} s")
    sys.exit(f"still growing: {', '.join(grown)}" if grown else 0)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
