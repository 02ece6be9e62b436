"""Compares the history of a run with the data that each node serves afterwards.

The checker knows the injected faults and the clients' operations, and reads only data that any client can read. It
never consults a metric, a log or a node's status to excuse an anomaly.
"""

import collections
import itertools
import json
from collections.abc import Iterable
from dataclasses import dataclass

from support.cluster import Node
from support.nemesis.clients import BANK_CREDITS, STEPS, TRADER_CREDITS, TRADERS, UNDOABLE_STEPS
from support.nemesis.history import NO_RESPONSE, History, Operation
from support.world import respond

# Finished tasks and executions and the ids of payments are deleted after 30 days.
FINISHED_WORK_DAYS, PAYMENT_ID_DAYS = 30, 30
# A majority may have stored a grant before a partition, although a client that waited for it receives it afterwards.
GRANT_IN_FLIGHT_S = 1.5


@dataclass(frozen=True)
class Leftovers:
    """The ids of the work that the cluster still handed out after all clients had stopped."""

    jobs: set[str]
    messages: set[str]
    tasks: set[str]


def items(node: Node, path: str) -> list[dict]:
    """All items of a list. Each page is requested again while the node responds with 503."""
    found = []
    while path:
        response = respond(node, "GET", path)
        assert response.ok, f"GET {path} at {node.name}: {response.status_code} {response.text}"
        found += response.json()
        path = response.links.get("next", {}).get("url")
    return found


def balances(accounts: list[dict]) -> dict[str, int]:
    return {account["agent_id"]: account["balance"] for account in accounts}


def any_ok(operations: Iterable[Operation]) -> bool:
    return any(operation.is_ok for operation in operations)


def has_duplicates(values: list) -> bool:
    return len(set(values)) < len(values)


class Checker:
    """Collects the cases of each anomaly, by its description.

    `violations` contradict docs/reference/guarantees.md. `allowed` holds those that it permits after the run's faults.
    """

    def __init__(self, history: History, nodes: list[Node], leftovers: Leftovers):
        self.history, self.nodes, self.leftovers = history, nodes, leftovers
        self.violations: dict[str, list] = {}
        self.allowed: dict[str, list] = {}
        # Whether a node may have acted without the latest writes of another.
        self.may_have_split = bool(history.faults)
        self.has_wrong_clock = history.has_fault("wrong-clock")

    def check(self) -> "Checker":
        for check in (self.check_events, self.check_subscriber, self.check_jobs, self.check_messages, self.check_context,
                      self.check_tasks, self.check_strict_grants, self.check_executions, self.check_balances,
                      self.check_payments):
            check()
        self.report("response with the status 500", (op for op in self.history.operations if op.status == 500))
        return self

    def report(self, anomaly: str, cases: Iterable, is_allowed: bool = False):
        if cases := list(cases):
            (self.allowed if is_allowed else self.violations).setdefault(anomaly, []).extend(cases)

    def views(self, path: str) -> list[dict | None]:
        """A resource at each node, or None where it does not exist."""
        responses = [respond(node, "GET", path) for node in self.nodes]
        assert all(response.status_code in (200, 404) for response in responses), [r.text for r in responses]
        return [response.json() if response.ok else None for response in responses]

    def was_isolated(self, op: Operation, margin_s: float) -> bool:
        """Whether the operation began at least `margin_s` after its node had lost the majority, and ended before the heal."""
        return any(op.node in isolation.nodes and isolation.start + margin_s < op.start and op.end < isolation.end
                   for isolation in self.history.isolations)

    def may_have_expired(self, op: Operation) -> bool:
        return self.history.days_since(op.start) >= FINISHED_WORK_DAYS

    # Events and queue groups

    def check_events(self):
        published, acknowledged = self.history.by_key("publish"), self.history.keys("publish")
        lists = {node.name: items(node, "/api/events/topic/jobs?limit=1000") for node in self.nodes}
        for name, events in lists.items():
            counts = collections.Counter(event["id"] for event in events)
            self.report("acknowledged event that is missing", ((name, id) for id in acknowledged - counts.keys()))
            self.report("event that no client has published", ((name, id) for id in counts.keys() - published.keys()))
            for id in (id for id, count in counts.items() if count > 1):
                if len(published.get(id, [])) > 1:
                    self.report("retried event that is listed twice", [(name, id)], self.history.days_since(0) > 0)
                else:
                    self.report("event that is listed twice without a retry", [(name, id)])
        ids = [{event["id"] for event in events} for events in lists.values()]
        self.report("event that only some nodes list", set.union(*ids) - set.intersection(*ids))
        stored = {(event["id"], event["stamp"], event["timestamp"]) for events in lists.values() for event in events}
        # The response on /ws has no stamp.
        self.report("event whose stamp or time has changed",
                    (op for op, *retries in published.values() if not retries and op.is_ok and op.value != "websocket" and op.key in ids[0]
                     and (op.key, op.body["stamp"], op.body["timestamp"]) not in stored))
        self.report("ack=majority on a side without a majority",
                    (op for op in self.history.all("publish") if op.status == 201 and self.was_isolated(op, 0.05)))

    def check_subscriber(self):
        followed, gaps = self.history.by_key("follow"), self.history.all("gap")
        self.report("gap that was reported to the subscriber", gaps, is_allowed=True)
        self.report("acknowledged event that the subscriber has missed", self.history.keys("publish") - followed.keys(),
                    is_allowed=bool(gaps))
        self.report("event that the subscriber has received twice",
                    (seen for seen in followed.values() if has_duplicates([op.value for op in seen])))

    def check_jobs(self):
        published, delivered, late = self.history.keys("publish"), self.history.by_key("deliver"), self.leftovers.jobs
        dead = {event["correlation_id"] for event in items(self.nodes[0], "/api/events/topic/hypha.dead_letters.workers")}
        self.report("published job that no consumer has received", published - delivered.keys() - dead - late)
        finished = {id for op in self.history.succeeded("ack") if op.body["acked"] == len(op.value) for id in op.value}
        self.report("job that is delivered after all nodes had its acknowledgement", late & finished)
        maybe_finished = {id for op in self.history.all("ack") for id in op.value}
        self.report("unacknowledged job that is not delivered again",
                    (published & delivered.keys()) - maybe_finished - dead - late)
        self.report("job that was delivered twice with the same attempt",
                    (seen for seen in delivered.values() if has_duplicates([op.value for op in seen])), self.may_have_split)

    # Messages

    def check_messages(self):
        takes, taken = self.history.all("take"), collections.defaultdict(list)
        for op in takes:
            for message in op.body if op.is_ok else op.body.get("written", []) if op.status == 504 else []:
                taken[message["id"]].append(op)
        missing = self.history.keys("send") - taken.keys() - self.leftovers.messages
        # Each lost response may have held three messages.
        self.report("acknowledged message that no client has received", missing,
                    is_allowed=len(missing) <= 3 * sum(op.status == NO_RESPONSE for op in takes))
        self.report("message that has returned after it was taken with ack=majority",
                    (id for id in self.leftovers.messages if any_ok(taken.get(id, []))))
        self.report("message that was taken twice", (seen for seen in taken.values() if len(seen) > 1), self.may_have_split)
        for first, second in (pair for seen in taken.values() for pair in itertools.permutations(seen, 2)):
            if first.is_ok and first.node == second.node and first.end < second.start:
                was_wiped = any(fault.kind == "wipe" and first.node in fault.nodes and first.start < fault.at < second.end
                                for fault in self.history.faults)
                self.report("message that one node has handed out twice", [(first, second)], was_wiped)

    # Context

    def check_context(self):
        first, *others = [{entry["key"]: entry["value"] for entry in items(node, "/api/context/test?limit=10000")}
                          for node in self.nodes]
        self.report("context on which the nodes disagree", (state.items() ^ first.items() for state in others if state != first))
        writes = self.history.by_key("write")
        self.report("key with a lost write or an undone deletion",
                    ((key, first.get(key), ops) for key, ops in writes.items() if first.get(key) not in self.possible_values(ops)))
        for read in (op for op in self.history.all("read") if op.status in (200, 404)):
            earlier = [op for op in writes[read.key] if op.start < read.start]
            if (read.body["value"] if read.is_ok else None) not in self.possible_values(earlier):
                self.report("read that misses the client's own write at the same node", [read])

    def possible_values(self, writes: list[Operation]) -> set[int | None]:
        """A write counts until a later one is acknowledged. One without a response may take effect at any time."""
        acknowledged = [op for op in writes if op.is_ok]

        def is_replaced(op: Operation) -> bool:
            # A wrong clock can reverse the order of writes at different nodes.
            return any(op.end <= later.start and (later.node == op.node or not self.has_wrong_clock) for later in acknowledged)

        values = {op.value for op in writes
                  if op.status == NO_RESPONSE or (op.is_ok or op.is_indeterminate) and not is_replaced(op)}
        return values if acknowledged else values | {None}

    # Tasks

    def check_tasks(self):
        completions = self.history.by_key("complete")
        for op in self.history.succeeded("post"):
            views = self.views(f"/api/tasks/{op.key}")
            if None in views:
                if not (self.may_have_expired(op) and op.key in completions):
                    self.report("acknowledged task that is missing", [op])
            elif len({(view["status"], view.get("result")) for view in views}) > 1:
                self.report("task on which the nodes disagree", [views])
            elif views[0]["status"] != "completed":
                self.report("task that is not completed although agents waited for work", [views[0]])
            elif views[0]["result"] not in {completion.value for completion in completions.get(op.key, [])}:
                self.report("task with a result that no agent has sent", [views[0]])
        self.report("completed task that is offered again", self.leftovers.tasks & self.history.keys("complete"))

    def check_strict_grants(self):
        completions = self.history.by_key("complete")
        for id, grants in self.history.by_key("grant").items():
            if not id.startswith("strict"):
                continue
            # An agent may receive the same grant, with the same token, again.
            new = [op for op in grants if op is next(other for other in grants if other.value == op.value)]
            self.report("strict task that was granted on a side without a majority",
                        (op for op in new if self.was_isolated(op, GRANT_IN_FLIGHT_S)))
            self.report("strict task that was granted again after its result had ack=majority",
                        (op for op in new[1:] if any_ok(done for done in completions.get(id, []) if done.end < op.start)))

        jumps = [fault.at for fault in self.history.faults if fault.kind == "jump"]

        def overlap(first: Operation, second: Operation) -> bool:
            # A jump ends a lease. The claim that was sent first may be granted last, such as by a paused node.
            return (first.value != second.value and first.start < second.start
                    and not any(first.start - 1 < at < max(first.end, second.end) for at in jumps))

        for claims in self.history.by_key("hold").values():
            overlaps = [pair for pair in itertools.permutations([op for op in claims if op.is_ok], 2) if overlap(*pair)]
            self.report("strict task that two agents held at once", overlaps[:1], self.has_wrong_clock)

    # Workflows

    def check_executions(self):
        effects, steps, cancels = (self.history.by_key(kind) for kind in ("effect", "step", "cancel"))
        for op in self.history.succeeded("start"):
            views = self.views(f"/api/executions/{op.key}")
            actions = [effect.value for effect in sorted(effects.get(op.key, []), key=lambda effect: effect.end)]
            if None in views:
                if not self.may_have_expired(op):
                    self.report("acknowledged execution that is missing", [op])
            elif len({(view["status"], json.dumps(view["step_results"], sort_keys=True)) for view in views}) > 1:
                self.report("execution on which the nodes disagree", [views])
            elif views[0]["status"] == "completed":
                self.check_completed(op, actions, cancels.get(op.key, []))
            elif views[0]["status"] in ("failed", "cancelled"):
                has_cause = op.value == "fail" if views[0]["status"] == "failed" else op.key in cancels
                if not has_cause:
                    self.report("execution that has failed or was cancelled without a cause", [views[0]])
                self.check_undone(op, actions, {step.value for step in steps.get(op.key, []) if step.is_ok})
            else:
                self.report("execution that does not end although agents waited for work", [views[0]])

    def check_completed(self, start: Operation, actions: list[str], cancels: list[Operation]):
        case = [(start.key, actions)]
        if start.value == "fail" or not STEPS <= set(actions):
            self.report("completed execution that lacks a step", case)
        if any(f"undo {name}" in actions for name in UNDOABLE_STEPS):
            # A claim has the default acknowledgement level, so the only record of the undo may have been on a wiped disk.
            was_wiped = any(fault.kind == "wipe" and fault.at > start.start for fault in self.history.faults)
            self.report("completed execution with an undone step", case, was_wiped)
        if any_ok(cancels):
            self.report("execution that has completed after its cancellation was acknowledged", case, self.may_have_split)

    def check_undone(self, start: Operation, actions: list[str], finished: set[str]):
        for name in UNDOABLE_STEPS:
            own = [action for action in actions if action in (name, f"undo {name}")]
            if f"undo {name}" not in own:
                if name in finished:
                    self.report("finished step of a failed or cancelled execution that is not undone", [(start.key, actions)])
            elif own[-1] == name:
                self.report("step that was performed again after its last undo", [(start.key, actions)], self.may_have_split)

    # Credits

    def check_balances(self):
        final, *others = [balances(items(node, "/api/accounts")) for node in self.nodes]
        self.report("balances on which the nodes disagree", ((final, other) for other in others if other != final))
        reads = self.history.succeeded("balances")
        self.report("empty state that was served as the cluster's", (op for op in reads if not op.body))
        views = [final, *others, *(balances(op.body) for op in reads if op.body)]
        total = len(TRADERS) * TRADER_CREDITS + len(self.nodes) * BANK_CREDITS
        self.report("balances that do not add up to the grants", (view for view in views if sum(view.values()) != total))
        self.report("negative balance", (view for view in views if min(view.values(), default=0) < 0))
        for agent in TRADERS:
            changes = [(op, op.value if op.key[1] == agent else -op.value) for op in self.history.all("trade") if agent in op.key]
            certain = TRADER_CREDITS + sum(change for op, change in changes if op.is_ok)
            low, high = (certain + sum(pick(change, 0) for op, change in changes if op.is_indeterminate) for pick in (min, max))
            if not low <= final.get(agent, 0) <= high:
                self.report("balance that the transfers do not explain", [(agent, low, final.get(agent), high)])

    def check_payments(self):
        payments, statement = self.history.by_key("pay"), items(self.nodes[0], "/api/accounts/shop/statement?limit=10000")
        amounts = collections.defaultdict(list)
        for line in statement:
            amounts[line.get("note")].append(line["amount"])
        # A reversal is a line with a negative amount. The shop spends nothing, so every duplicate is reversed in full.
        paid = {id: sum(lines) for id, lines in amounts.items()}
        self.report("acknowledged payment that is missing from the statement", self.history.keys("pay") - paid.keys())
        self.report("payment that no client has made", paid.keys() - payments.keys())
        balance = balances(items(self.nodes[0], "/api/accounts")).get("shop", 0)
        if sum(paid.values()) != balance:
            self.report("statement that differs from the balance", [(sum(paid.values()), balance)])
        for id in paid.keys() & payments.keys():
            case = [(amounts[id], payments[id])]
            if paid[id] < 1:
                self.report("payment that was reversed too often", case)
            elif paid[id] > 1:
                is_forgotten = len(payments[id]) > 1 and self.history.days_since(payments[id][0].start) >= PAYMENT_ID_DAYS
                self.report("duplicate payment that is not reversed", case, is_forgotten)
            elif len(amounts[id]) > 1:
                # A coordinator that stops gracefully hands over, so a restart is no excuse.
                self.report("payment that was made twice and reversed", case,
                            self.history.has_fault("partition", "bridge", "one-way", "pause", "kill"))
