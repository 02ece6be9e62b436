"""The clients of a run. Each is a thread that repeats one method of `Client`, at a random node each time."""

import contextlib
import itertools
import random
import threading
import time
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

from support.cluster import Node
from support.events import bus, message
from support.nemesis.history import TIMEOUT_S, History, Operation, exchange
from support.readers import Ended, EventStream
from support.world import call, settle

JOBS = {"topic": "jobs", "ack_deadline_ms": 3_000, "max_attempts": 100, "max_in_flight": 64}
# These agents pay each other, and have so few credits that many of their transfers are refused.
TRADERS, TRADER_CREDITS = ["trader0", "trader1", "trader2"], 20
# Every node grants this amount to the bank, so that each side of a partition has a share to pay from.
BANK_CREDITS = 1_000_000
STEPS, UNDOABLE_STEPS = {"hotel", "car", "flight", "pay"}, ("hotel", "flight")


def new_id() -> str:
    return str(uuid.uuid4())


def step(name: str, *after: str, **more_input) -> dict:
    def work(action: str) -> dict:
        return {"agent_id": "doer", "input": {"id": "{{input.id}}", "do": action, **more_input}}

    undo = {"undo": work(f"undo {name}")} if name in UNDOABLE_STEPS else {}
    return {"id": name, **work(name), **undo, "depends_on": after, "timeout_ms": 4_000,
            "retry": {"attempts": 50, "delays_ms": [100]}}


def prepare(nodes: list[Node]):
    """Creates the queue group, the mailbox, the agents, their credits and the workflows."""
    first = nodes[0]
    with EventStream(first, JOBS, group="workers") as stream:
        stream.next("subscribed")
    call(first, "POST", "/api/bus/mailbox/bob/take")
    for agent in *TRADERS, "ada", "bank", "shop", "doer":
        call(first, "PUT", f"/api/agents/{agent}", {})
    for agent, skill in ("adder1", "sum"), ("adder2", "sum"), ("rival1", "lock"), ("rival2", "lock"):
        call(first, "PUT", f"/api/agents/{agent}", {"available_resources": [skill]})
    for agent in TRADERS:
        call(first, "POST", f"/api/accounts/{agent}/grants", {"amount": TRADER_CREDITS})
    call(first, "POST", "/api/workflows", {"name": "child", "steps": [step("car")]})
    child = {"id": "child", "workflow": "child", "input": "{{input}}", "depends_on": ["hotel"]}
    steps = [step("hotel"), child, step("flight", "child"), step("pay", "flight", fails="{{input.fails}}")]
    call(first, "POST", "/api/workflows", {"name": "trip", "steps": steps})
    settle(nodes)
    for node in nodes:
        call(node, "POST", "/api/accounts/bank/grants", {"amount": BANK_CREDITS})
    settle(nodes)


class Client:
    """`nodes` is shared with the nemesis, which replaces its elements. `name` is the client's agent or key prefix."""

    def __init__(self, name: str, seed: str, nodes: list[Node], history: History, locks: list[str]):
        self.name, self.rng, self.nodes, self.history, self.locks = name, random.Random(seed), nodes, history, locks
        self.cursor, self.counts = "earliest", itertools.count(1)

    def node(self) -> Node:
        return self.rng.choice(self.nodes)

    def post(self, kind: str, key, value, path: str, body=None, tries: int = 1) -> Operation:
        """Posts to a random node. With several `tries`, it fails over as the documentation advises."""
        for remaining in reversed(range(tries)):
            operation = self.history.request(kind, key, value, self.node(), "POST", path, body)
            if not remaining or 200 <= operation.status < 503:
                break
            time.sleep(0.2)
        return operation

    def stream(self, node: Node, seconds: float, filter: dict, **options) -> Iterator[tuple[list[dict], str | None]]:
        """Yields the messages that arrive together and the cursor after them, until the stream or the time ends."""
        end = time.monotonic() + seconds
        # HTTP/1.0 has no chunks, so a read can continue after a timeout.
        with (contextlib.suppress(OSError, Ended), self.open(node, filter, **options) as stream):
            stream.socket.settimeout(0.3)
            while time.monotonic() < end:
                with contextlib.suppress(TimeoutError):
                    messages = [stream.read()]
                    while b"\n\n" in stream.text:
                        messages.append(stream.read())
                    yield messages, stream.cursor

    @staticmethod
    def open(node: Node, filter: dict, **options) -> EventStream:
        try:
            stream = EventStream(node, filter, version="1.0", seconds=TIMEOUT_S, **options)
        except AssertionError:
            raise Ended() from None
        if stream.head.status != 200:
            stream.close()
            assert stream.head.status == 503, f"{node.name} refuses a stream: {stream.head}"
            raise Ended()
        return stream

    # Events and queue groups

    def publish(self):
        id = new_id()
        self.post("publish", id, None, "/api/events?ack=majority", bus("jobs", id=id, data="x" * 2_000), tries=2)

    def publish_noise(self):
        """Fills the log, so that it evicts the other clients' entries."""
        exchange(self.node(), "POST", "/api/events", [bus("noise", data="x" * 200)] * 40)

    def follow(self):
        node = self.node()
        for messages, cursor in self.stream(node, 2, {"topic": "jobs"}, cursor=self.cursor):
            self.cursor = cursor
            for received in messages:
                if received.get("recovered") is False:
                    self.history.observe("gap", None, received, node)
                elif received["type"] == "event":
                    self.history.observe("follow", received["data"]["id"], received["data"]["stamp"], node)

    def consume(self):
        """Leaves one job in twenty unacknowledged."""
        node, start = self.node(), self.history.now()
        for messages, _ in self.stream(node, 3, JOBS, group="workers"):
            jobs = [job for job in messages if "attempt" in job]
            for job in jobs:
                self.history.observe("deliver", job["data"]["id"], job["attempt"], node, start)
            if ids := [job["data"]["id"] for job in jobs if self.rng.random() < 0.95]:
                self.history.request("ack", None, ids, node, "POST", "/api/groups/workers/ack?ack=majority", {"ids": ids})

    def drain(self, node: Node) -> set[str]:
        """Acknowledges the remaining jobs and returns their ids. It ends after a stream without any job."""
        found: set[str] = set()
        for _ in range(12):
            count = len(found)
            # Longer than the deadline of a job that a consumer has left unacknowledged.
            for messages, _ in self.stream(node, 5, JOBS, group="workers"):
                if ids := [job["data"]["id"] for job in messages if "attempt" in job]:
                    call(node, "POST", "/api/groups/workers/ack", {"ids": ids})
                    found.update(ids)
            if len(found) == count:
                break
        return found

    # Messages

    def send(self):
        id = new_id()
        self.post("send", id, None, "/api/bus/messages?ack=majority", message("ada", "bob", id, id=id))

    def take(self):
        self.post("take", None, None, "/api/bus/mailbox/bob/take?max=3&wait_ms=300&ack=majority")

    # Context

    def write(self):
        """Writes or deletes a key, and reads it back. It is the only writer of its keys, and rarely returns to old ones."""
        count, node = next(self.counts), self.node()
        key = f"{self.name}-{max(0, count // 4 - self.rng.choice([0, 0, 0, 1, 2, 10]))}"
        path = f"/api/context/test/{key}"
        if self.rng.random() < 0.35:
            written = self.history.request("write", key, None, node, "DELETE", f"{path}?ack=majority")
        else:
            written = self.history.request("write", key, count, node, "PUT", f"{path}?ack=majority", {"value": count})
        if written.is_ok:
            self.history.request("read", key, None, node, "GET", path)

    # Tasks and workflows

    def post_task(self):
        is_strict = self.rng.random() < 0.5
        id = f"{'strict' if is_strict else 'plain'}-{new_id()}"
        task = {"id": id, "created_by": "ada", "description": "sum", "skills_required": ["sum"], "strict": is_strict,
                "lease_ms": 4_000, "max_attempts": 50, "retry_ms": 10}
        self.post("post", id, None, "/api/tasks?ack=majority", task)

    def compete(self):
        """Competes with another agent for strict tasks. Their leases outlast the run, unless days pass."""
        if not self.locks or self.rng.random() < 0.2:
            task = {"id": f"lock-{new_id()}", "created_by": "ada", "description": "lock", "skills_required": ["lock"],
                    "strict": True, "lease_ms": 3_600_000, "max_attempts": 100}
            if self.post("lock", task["id"], None, "/api/tasks?ack=majority", task).is_ok:
                self.locks.append(task["id"])
        if self.locks:
            id = self.rng.choice(self.locks[-6:])
            self.post("hold", id, self.name, f"/api/tasks/{id}/claim", {"agent_id": self.name})

    def start_trip(self):
        """Starts an execution that is meant to complete, to fail at its last step, or to be cancelled."""
        id, ending = new_id(), self.rng.choice(["complete", "complete", "fail", "cancel"])
        execution = {"id": id, "input": {"id": id, "fails": ending == "fail"}}
        started = self.post("start", id, ending, "/api/workflows/trip/execute?wait_ms=0&ack=majority", execution)
        if started.is_ok and ending == "cancel":
            time.sleep(self.rng.random() * 0.3)
            self.post("cancel", id, None, f"/api/executions/{id}/cancel?ack=majority")

    def work(self):
        """Claims and performs posted tasks, or the steps and undos of executions."""
        node = self.node()
        claim = self.history.request("claim", None, None, node, "POST", "/api/tasks/claim",
                                     {"agent_id": self.name, "wait_ms": 500, "max": 4})
        for task in claim.body if claim.is_ok else []:
            path, holder = f"/api/tasks/{task['id']}", {"agent_id": self.name, "token": task["token"]}
            report = holder | {"result": new_id()}
            if "execution_id" not in task:
                self.history.observe("grant", task["id"], task["token"], node, claim.start)
                self.post("complete", task["id"], report["result"], f"{path}/complete?ack=majority", report, tries=3)
            elif task["input"].get("fails"):
                self.post("fail", task["id"], None, f"{path}/fail", holder | {"reason": "no", "retry": False}, tries=3)
            else:
                execution, action = task["input"]["id"], task["input"]["do"]
                time.sleep(self.rng.random() * 0.05)
                self.history.observe("effect", execution, action, node, claim.start)
                self.post("step", execution, action, f"{path}/complete?ack=majority", report, tries=3)

    # Credits

    def trade(self):
        (payer, payee), amount = self.rng.sample(TRADERS, 2), self.rng.randint(1, 15)
        self.post("trade", (payer, payee), amount, f"/api/accounts/{payer}/transfers?ack=majority",
                  {"to": payee, "amount": amount})
        self.history.request("balances", None, None, self.node(), "GET", "/api/accounts")

    def pay(self):
        id = new_id()
        self.post("pay", id, None, "/api/accounts/bank/transfers?ack=majority",
                  {"id": id, "to": "shop", "amount": 1, "note": id}, tries=3)


# Each row is a client's method, its mean pause in seconds with three nodes, and its name. Producers stop when the
# faults end, and consumers when they have finished the remaining work.
PRODUCERS = [
    (Client.publish, 0.05, "ada"), (Client.publish, 0.05, "ada"), (Client.publish_noise, 0.3, "ada"),
    (Client.send, 0.15, "ada"), (Client.write, 0.1, "red"), (Client.write, 0.1, "blue"),
    (Client.post_task, 0.3, "ada"), (Client.compete, 0.15, "rival1"), (Client.compete, 0.15, "rival2"),
    (Client.start_trip, 0.5, "ada"), (Client.trade, 0.2, "traders"), (Client.pay, 0.15, "bank"),
]
CONSUMERS = [
    (Client.consume, 0.1, "bob"), (Client.consume, 0.1, "bob"), (Client.follow, 0.5, "bob"),
    (Client.take, 0.3, "bob"), (Client.take, 0.3, "bob"),
    *((Client.work, 0.05, agent) for agent in ("adder1", "adder2", "doer", "doer", "doer")),
]


@contextlib.contextmanager
def running(clients: list, seed: int, nodes: list[Node], history: History):
    """Runs the clients for the duration of the block. An exception in one of them is raised at its end."""
    stop, locks = threading.Event(), []

    def repeat(number: int, method, pause_s: float, name: str):
        client = Client(name, f"{seed} {method.__name__} {number}", nodes, history, locks)
        # Every node applies every write. Longer pauses keep a large cluster's CPU time near that of a small one.
        while not stop.wait(pause_s * len(nodes) / 3 * client.rng.uniform(0.5, 1.5)):
            method(client)

    with ThreadPoolExecutor(len(clients)) as pool:
        futures = [pool.submit(repeat, number, *row) for number, row in enumerate(clients)]
        try:
            yield
        finally:
            stop.set()
    for future in futures:
        future.result()
