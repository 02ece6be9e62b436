"""Compares the observations of the clients with the data that each node returns. It knows only the history and the plan."""

import collections
import contextlib
import hashlib
import itertools
import time
from collections.abc import Callable

from hypha_cluster import Client
from hypha_cluster.errors import HyphaError

from support.cluster import poll
from support.endurance.load import content, is_strict, receipt, text
from support.endurance.site import PATIENCE_S, Site
from support.nemesis.history import History

# A step that was recorded this long before a partition may not have reached the third node.
REPLICATION_LAG_S = 5


def read_scans(client: Client) -> dict[int, bytes]:
    """Omits the blobs that cannot be read. Their events may have expired since they were listed."""
    found = {}
    for number, file in (event.data for event in client.history("scans")):
        with contextlib.suppress(HyphaError):
            found[number] = file.read()
    return found


def read_orders(client: Client) -> dict[int, list]:
    return {int(run.id.removeprefix("order-")): run.output for run in client.executions(status="completed") if run.id.startswith("order-")}


# For each kind of item that is kept for `Plan.keep_s`: how to read all of them, and the right value for a number.
RETAINED: dict[str, tuple[Callable[[Client], dict], Callable[[int], object]]] = {
    "reading": (lambda client: dict(event.data for event in client.history("readings")), lambda number: text("reading", number)),
    "message": (lambda client: dict(message.content for message in client.chat("minutes", join=False).read()), lambda number: text("message", number)),
    "scan": (read_scans, lambda number: content("scan", number)),
    "order": (read_orders, receipt),
}


class Checker:
    def __init__(self, site: Site, history: History):
        self.site, self.history, self.plan = site, history, site.plan
        self.violations: dict[str, list] = {}
        # The numbers of verified items, and of the anomalies that the documentation allows.
        self.counts = collections.Counter()

    def report(self, violation: str, cases):
        """Also prints new cases at once, because the run may continue for hours."""
        if new := [case for case in cases if case not in self.violations.get(violation, [])]:
            self.violations.setdefault(violation, []).extend(new)
            print(f"{self.history.now():6.1f} VIOLATION {len(new)} × {violation}: {str(new)[:600]}", flush=True)

    def eventually(self, violation: str, condition: Callable[[], object]):
        try:
            poll(condition, PATIENCE_S, "the condition holds", every=1)
        except AssertionError as error:
            self.report(violation, [str(error)])

    # After each fault

    def audit(self):
        """Every node must return each acknowledged item that is within its retention. The load continues meanwhile."""
        self.report("failed request", [(op.key, round(op.end), op.value) for op in self.history.all("failure")])
        for index, node in enumerate(self.site.nodes):
            with self.site.observer(index) as client:
                for kind in RETAINED:
                    self.report(f"{kind} that is missing or wrong at {node.name}", sorted(self.missing(kind, client)))
                # At the end of the run, the archive would have dropped most dead letters.
                self.report("job that has become a dead letter", [event.correlation_id for event in client.history("hypha.dead_letters.builders")])

    def missing(self, kind: str, client: Client) -> set[int]:
        """An item that was due at the first read stays due, so that waiting for its replication does not excuse it."""
        read, expected = RETAINED[kind]
        acknowledged, found = self.history.all(kind), read(client)
        due = {op.key for op in acknowledged if op.start > self.history.now() - self.plan.keep_s + 1}
        self.counts[f"{kind}s read back"] += len(due)
        deadline = time.monotonic() + PATIENCE_S
        while (due := {number for number in due if found.get(number) != expected(number)}) and time.monotonic() < deadline:
            time.sleep(1)
            found = read(client)
        return due

    # After the producers have stopped

    def check_queue(self):
        def is_finished(client: Client) -> bool:
            group = client.request("GET", "/api/groups/builders")
            assert not any(group[field] for field in ("open", "pending", "has_more", "dropped")), str(group)
            return True

        for index, node in enumerate(self.site.nodes):
            with self.site.observer(index) as client:
                self.eventually(f"queue group with unfinished jobs at {node.name}", lambda: is_finished(client))
        deliveries = self.history.all("delivery")
        self.report("acknowledged job that was not delivered", sorted(self.history.keys("job") - self.history.keys("delivery")))
        self.report("job with wrong data", [op.key for op in deliveries if not op.value])
        self.counts.update({"jobs": len(self.history.all("job")), "repeated deliveries": len(deliveries) - len(self.history.keys("delivery"))})

    def check_orders(self):
        self.report("execution that has not completed", sorted(self.history.keys("start") - self.history.keys("order")))
        self.report("execution with a wrong result", [op.key for op in self.history.all("order") if op.value != receipt(op.key)])
        self.counts["executions"] = len(self.history.all("order"))

    def check_steps(self):
        """A step may run again if it was not recorded, or if it is not strict and was recorded on one side of a partition."""
        recorded = self.history.by_key("recorded")
        for (number, name), runs in self.history.by_key("step").items():
            for earlier, later in itertools.pairwise(runs):
                returns = [op.end for op in recorded.get((number, name), []) if earlier.start < op.end < later.start]
                if not returns:
                    self.counts["unrecorded steps that ran again"] += 1
                elif not is_strict(number) and any(cut.start - REPLICATION_LAG_S < returns[0] and earlier.start < cut.end
                                                   for cut in self.history.isolations):
                    self.counts["steps that ran on both sides"] += 1
                else:
                    self.report("recorded step that ran again", [(number, name, round(earlier.start, 1), round(later.start, 1))])

    def check_rankings(self):
        def are_equal() -> bool:
            rankings = [client.rank("dates") for client in clients]
            assert rankings[0] == rankings[1] == rankings[2] and [rank.pattern for rank in rankings[0][:1]] == ["day-first"], str(rankings)
            return True

        with contextlib.ExitStack() as stack:
            clients = [stack.enter_context(self.site.observer(index)) for index in range(3)]
            self.eventually("rankings that differ, or prefer a worse approach", are_equal)

    def check_expiry(self):
        """The items of the first third are gone. At the limit of the blobs, a leak would not show in the size of the disk."""
        def old(kind: str) -> set[int]:
            return {op.key for op in self.history.all(kind) if op.end < self.plan.seconds / 3}

        def has_expired(client: Client) -> bool:
            left = {kind: old(kind) & read(client).keys() for kind, (read, _) in RETAINED.items()}
            left["blob"] = {digests[blob["digest"]] for blob in client.paginate("/api/blobs") if blob["digest"] in digests}
            assert not any(left.values()), str(left)
            return True

        digests = {f"sha256:{hashlib.sha256(content(name, number)).hexdigest()}": (name, number)
                   for name, kind in (("scan", "scan"), ("pack", "order")) for number in old(kind)}
        for index, node in enumerate(self.site.nodes):
            with self.site.observer(index) as client:
                self.eventually(f"expired data that is still at {node.name}", lambda: has_expired(client))
