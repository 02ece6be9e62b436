"""A schedule depends on its author's credential and rate limits, and its owner cannot shed an operator's pause."""

import json
import time

import pytest

from support.access import JWT_KEY, encoded, signed
from support.callers import Client, secret
from support.clocks import compile_library
from support.cluster import poll
from support.folders import Folder

PAUSE = {"steps": [{"id": "a", "wait": {"for_ms": 1}}]}


def in_seconds(seconds: float) -> int:
    return int((time.time() + seconds) * 1_000)


class Schedule:
    """A schedule that runs a workflow of the same name every second. The operator watches it."""

    def __init__(self, operator: Client, author: Client | None, name: str | None = None, **fields):
        self.operator, self.name = operator, name or secret()
        self.path, self.body = f"/api/schedules/{self.name}", {"workflow": self.name, "every_ms": 1_000} | fields
        operator.ok("PUT", f"/api/workflows/{self.name}", PAUSE)
        if author:
            self.put(author)

    def put(self, author: Client, **fields) -> dict:
        return author.ok("PUT", self.path, self.body | fields)

    def shows(self, field: str):
        return poll(lambda: self.operator.ok("GET", self.path)[field], 20, f"the schedule shows `{field}`", every=0.1)

    def runs(self) -> int:
        return len(self.operator.ok("GET", f"/api/executions?workflow={self.name}&limit=1000"))

    def assert_runs(self, count: int = 1):
        wanted = self.runs() + count
        poll(lambda: self.runs() >= wanted, 30, "the schedule runs", every=0.1)

    def assert_idle(self):
        before = self.runs()
        # Two runs of another schedule span a time at which this one was due.
        control = Schedule(self.operator, self.operator)
        control.assert_runs(2)
        self.operator.ok("DELETE", control.path)
        assert self.runs() == before


def expire(cluster, client: Client):
    cluster.operator.ok("PATCH", f"/api/access/tokens/{client.token_id}", {"expires_at": in_seconds(1)})
    poll(lambda: client.get("/api/access/me").status_code == 401, 10, "the token expires", every=0.1)


# The author's credential

def test_a_schedule_stops_when_its_token_expires_and_resumes_when_that_is_prolonged(secured):
    cluster = secured(durable=True)
    cluster.client("ada")  # An older token is no replacement.
    schedule = Schedule(cluster.operator, ada := cluster.client("ada"))
    expire(cluster, ada)
    cluster.restart()
    assert ada.token_id in schedule.shows("stopped") and "prolong" in schedule.shows("stopped")
    assert [one["next_at"] for one in cluster.operator.ok("GET", "/api/schedules")] == [None]
    schedule.assert_idle()
    cluster.operator.ok("PATCH", f"/api/access/tokens/{ada.token_id}", {"expires_at": in_seconds(3_600)})
    assert cluster.operator.ok("GET", schedule.path)["stopped"] is None
    schedule.assert_runs()


def test_a_renewal_keeps_a_schedule(secured):
    cluster, expiry = secured(), in_seconds(5)
    ada, idle = (cluster.client(name, expires_at=expiry) for name in ("ada", "idle"))
    kept, other = Schedule(cluster.operator, ada), Schedule(cluster.operator, idle)
    poll(lambda: ada.ok("POST", "/api/access/me/renew") and cluster.operator.ok("GET", other.path)["stopped"], 20, "one stops", every=0.3)
    kept.assert_runs()


def test_a_newer_token_of_the_author_keeps_a_schedule_within_the_rights_of_both(secured):
    cluster = secured()
    schedule = Schedule(cluster.operator, old := cluster.client("ada"), input={"to": "bank"}, overlap="allow")
    expire(cluster, old)
    cluster.client("ada", "read task >")
    schedule.assert_idle()
    cluster.operator.ok("PUT", f"/api/workflows/{schedule.name}", {"steps": [{"id": "a", "agent_id": "{{input.to}}"}]})
    new = cluster.client("ada", f"start task {schedule.name}")
    poll(lambda: "`write agent bank`" in cluster.operator.get(f"/api/executions?workflow={schedule.name}").text, 20, "a run lacks the grant")
    cluster.revoke(new)
    schedule.shows("stopped")
    schedule.assert_idle()


@pytest.mark.parametrize("ending", ["expiry", "revocation"])
def test_a_schedule_stops_with_the_parent_of_its_token(secured, ending):
    cluster = secured()
    parent = cluster.client("boss", role="operator")
    schedule = Schedule(cluster.operator, Client(cluster[0], parent.ok("POST", "/api/access/tokens", {"subject": "ada"})["token"]))
    expire(cluster, parent) if ending == "expiry" else cluster.revoke(parent)
    assert ("expired" if ending == "expiry" else "revoked") in schedule.shows("stopped")
    schedule.assert_idle()


def test_a_schedule_stops_when_its_json_web_token_expires(secured, tmp_path):
    (jwks := tmp_path / "jwks.json").write_text(json.dumps({"keys": [{"kty": "oct", "k": encoded(JWT_KEY)}]}))
    cluster = secured(flags=["--jwks", str(jwks)])
    schedule = Schedule(cluster.operator, Client(cluster[0], signed(exp=int(time.time()) + 4)))
    assert "JWT" in schedule.shows("stopped")
    schedule.assert_idle()
    assert schedule.put(Client(cluster[0], signed()))["stopped"] is None
    schedule.assert_runs()


PLANNER = """
    # hypha: can=write task tick
    from hypha_cluster import Client, agent

    @agent
    def planner(_):
        return Client().set_schedule("tick", "tick", every=1).name
    """

SCRIPT = """
    #!/bin/sh -e
    # hypha: can=write task tick
    curl -fsS -X PUT -H "Authorization: Bearer $HYPHA_TOKEN" -H "Content-Type: application/json" \\
        -d '{"workflow": "tick", "every_ms": 1000}' "$HYPHA_NODES/api/schedules/tick"
    """


@pytest.mark.parametrize("files", [{"planner.py": PLANNER}, {"planner": SCRIPT}], ids=["python", "shell"])
def test_the_schedule_of_an_agent_runs_while_its_runner_does(secured, tmp_path, files):
    cluster = secured()
    schedule = Schedule(cluster.operator, None, "tick")
    for name in ("first", "second"):
        folder = Folder(tmp_path / name, cluster, files=files, HYPHA_TOKEN=cluster.operator.token)
        try:
            if name == "first":
                poll(lambda: "takes tasks" in folder.log.read_text(), 60, "the agent has started")
                folder.ask(cluster[0], "planner", 1, wait_ms=30_000)
            schedule.assert_runs()
        finally:
            folder.stop()
        assert "planner" in schedule.shows("stopped")


# The author's rate limits

@pytest.mark.parametrize("limit, input", [({"requests": 8}, None), ({"bytes": 450_000}, "x" * 100_000)], ids=["requests", "bytes"])
def test_scheduled_runs_count_against_the_rate_limit_of_their_author(secured, limit, input):
    cluster = secured()
    cluster.role("slow", "read task >", "write task >", within_ms=3_600_000, **limit)
    ada = cluster.client("ada", role="slow")
    schedule = Schedule(cluster.operator, ada, input=input, overlap="allow")
    assert "ada has reached its limit" in schedule.shows("refused")
    schedule.assert_idle()
    assert schedule.runs() == (3 if input else 5)
    ada.ok("POST", f"{schedule.path}/pause")
    cluster.role("slow", "read task >", "write task >")
    ada.ok("POST", f"{schedule.path}/resume")
    schedule.assert_runs()
    assert ada.ok("GET", schedule.path)["refused"] is None


# An operator's pause

def test_an_operators_pause_survives_the_recreation_of_a_schedule(secured):
    cluster = secured(durable=True)
    operator, ada = cluster.operator, cluster.client("ada", "manage task own", role="agent")
    ada.ok("PUT", "/api/workflows/own", PAUSE)
    schedule = Schedule(operator, ada)
    operator.ok("POST", f"{schedule.path}/pause")
    for workflow in ("own", schedule.name):
        assert schedule.put(ada, workflow=workflow, input=workflow)["paused"]
        ada.denied("POST", f"{schedule.path}/resume")
        ada.ok("DELETE", schedule.path)
        assert ada.request("DELETE", schedule.path).status_code == 404
        cluster.restart()
    assert schedule.put(ada)["paused"]
    ada.denied("POST", f"{schedule.path}/resume")
    schedule.assert_idle()
    operator.ok("POST", f"{schedule.path}/resume")
    schedule.assert_runs()


@pytest.mark.parametrize("pauses, deletes", [("ada", ["ada"]), ("operator", ["operator"]), ("operator", ["ada", "operator"])])
def test_a_pause_ends_with_a_deletion_by_the_caller_who_has_paused(shared, pauses, deletes):
    callers = {"ada": shared.client("ada"), "operator": shared.operator}
    schedule = Schedule(shared.operator, callers["ada"], every_ms=86_400_000)
    callers[pauses].ok("POST", f"{schedule.path}/pause")
    for name in deletes:
        callers[name].ok("DELETE", schedule.path)
    assert not schedule.put(callers["ada"])["paused"]


def test_an_operators_pause_survives_a_recreation_beyond_a_partition(hosts, secured):
    cluster = secured(3, hosts=hosts.client_addresses, gossip_hosts=hosts.peer_addresses, wrap=hosts.on)
    schedule = Schedule(cluster.operator, ada := cluster.client("ada"), every_ms=86_400_000)
    ada = ada.at(cluster[2])
    poll(lambda: ada.get(schedule.path).ok, 10, "the schedule is replicated")
    hosts.cut(2)
    cluster.operator.ok("POST", f"{schedule.path}/pause")
    ada.ok("DELETE", schedule.path)
    assert not schedule.put(ada, input="again")["paused"]
    hosts.join(2)
    for node in cluster:
        poll(lambda: [node.get(schedule.path).json().get(field) for field in ("input", "paused")] == ["again", True], 30, "it is paused")
    ada.denied("POST", f"{schedule.path}/resume")


@pytest.mark.parametrize("days, is_paused", [(29, True), (31, False)])
def test_the_pause_of_a_deleted_schedule_is_kept_for_thirty_days(secured, tmp_path, days, is_paused):
    (shift := tmp_path / "shift").write_text("0 0")
    wrap = ("env", f"LD_PRELOAD={compile_library(tmp_path)}", f"CLOCK_SHIFT={shift}")
    cluster = secured(wrap=lambda _: wrap)
    schedule = Schedule(cluster.operator, ada := cluster.client("ada"), every_ms=86_400_000)
    cluster.operator.ok("POST", f"{schedule.path}/pause")
    ada.ok("DELETE", schedule.path)
    (tmp_path / "next").write_text(f"{days * 86_400} {days * 86_400}")
    (tmp_path / "next").rename(shift)
    poll(cluster[0].alive, 10, "the node responds after the jump")
    Schedule(cluster.operator, cluster.operator).assert_runs(2)
    assert schedule.put(ada)["paused"] == is_paused
