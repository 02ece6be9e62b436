"""Schedules: crontab expressions, time zones and pauses (docs/reference/workflows.md)."""

import random
import uuid
from datetime import UTC, datetime, timedelta
from itertools import islice
from zoneinfo import ZoneInfo

import pytest
from croniter import croniter

from support.cluster import SOAK, poll
from support.world import HOUR, call, respond

# Lord Howe shifts by half an hour, Santiago at midnight, and Dublin's winter is its daylight saving time.
ZONES = ["America/New_York", "Europe/Dublin", "Australia/Lord_Howe", "America/Santiago", "Asia/Kathmandu"]
MONTHS, WEEKDAYS = "jan feb mar apr may jun jul aug sep oct nov dec".split(), "sun mon tue wed thu fri sat".split()


@pytest.fixture
def schedule(one):
    """The path of a schedule that is deleted afterwards. The workflow `tick` exists."""
    call(one, "PUT", "/api/workflows/tick", {"steps": [{"id": "pause", "wait": {"for_ms": 1}}]})
    path = f"/api/schedules/{uuid.uuid4()}"
    yield path
    respond(one, "DELETE", path)


def times(node, path: str, cron: str, zone: str, after: datetime, count: int) -> list[datetime]:
    call(node, "PUT", path, {"workflow": "tick", "cron": cron, "timezone": zone})
    found = call(node, "GET", f"{path}/times?count={count}&start_at={after.astimezone(UTC):%Y-%m-%dT%H:%M:01Z}")
    return [datetime.fromisoformat(time) for time in found["times"]]


def field(rng: random.Random, low: int, high: int, names: list[str] = (), wild: float = 0.3) -> str:
    def number(value: int) -> str:
        return names[value - low] if names and use_names else str(value)

    use_names, (a, b) = rng.random() < 0.5, sorted(rng.sample(range(low, high + 1), 2))
    if rng.random() < wild:
        return "*"
    return rng.choice([number(a), f"{number(a)}-{number(b)}", f"{number(a)},{number(b)}", f"*/{rng.randint(2, 5)}",
                       f"{a}-{b}/{rng.randint(2, 3)}"])


def clock_changes(zone: ZoneInfo, year: int) -> list[datetime]:
    """The first full hours after the changes of a year; its first of July if there are none."""
    hours = [datetime(year, 1, 1, tzinfo=UTC) + timedelta(hours=hour) for hour in range(365 * 24)]
    changes = [b for a, b in zip(hours, hours[1:]) if a.astimezone(zone).utcoffset() != b.astimezone(zone).utcoffset()]
    return changes or [datetime(year, 7, 1, tzinfo=UTC)]


def croniter_times(cron: str, after: datetime):
    """The times of croniter, without those in which it differs from cron(8).

    It runs a fixed time twice when the clocks repeat it, and an expression with wildcards at the end of a gap that has skipped it.
    """
    minute, hour, *_ = cron.split()
    is_fixed, peer = not minute.startswith("*") and not hour.startswith("*"), croniter(cron, after, implement_cron_bug=True)
    while True:
        time = peer.get_next(datetime).astimezone(UTC)
        local = time.astimezone(after.tzinfo)
        if not local.fold if is_fixed else croniter.match(f"{minute} {hour} * * *", local.replace(tzinfo=None)):
            yield time


def test_generated_expressions_agree_with_croniter(one, schedule):
    """2045 is beyond the transitions that a TZif file lists, so it tests the file's yearly rule."""
    rng = random.Random(1)
    changes = {name: clock_changes(ZoneInfo(name), 2027) + clock_changes(ZoneInfo(name), 2045) for name in ZONES}
    for number in range(1_000 if SOAK else 100):
        hour = field(rng, 0, rng.choice([3, 23]))
        cron = " ".join([field(rng, 0, 59, wild=0.05), hour, field(rng, 1, 28, wild=0.8), field(rng, 1, 12, MONTHS, 0.8),
                         field(rng, 0, 6, WEEKDAYS, 0.7)])
        name = ZONES[number % len(ZONES)]
        for change in changes[name]:
            after = change - timedelta(minutes=rng.choice([70, 130, 1_500]))
            expected = list(islice(croniter_times(cron, after.astimezone(ZoneInfo(name))), 8))
            assert times(one, schedule, cron, name, after, 8) == expected, (cron, name, after)


@pytest.mark.parametrize("cron, after, expected", [
    ("30 2 * * *", "2027-03-13T12:00", ["03-14 03:00 EDT", "03-15 02:30 EDT"]),
    ("30 1 * * *", "2027-11-06T12:00", ["11-07 01:30 EDT", "11-08 01:30 EST"]),
    ("30 * * * *", "2027-03-14T01:00", ["03-14 01:30 EST", "03-14 03:30 EDT"]),
    ("30 * * * *", "2027-11-07T01:00", ["11-07 01:30 EDT", "11-07 01:30 EST"]),
    ("@daily", "2027-07-01T12:00", ["07-02 00:00 EDT", "07-03 00:00 EDT"]),
    ("0 9 * JUL Fri-Sun", "2027-07-03T12:00", ["07-04 09:00 EDT", "07-09 09:00 EDT"]),
])
def test_times_in_new_york(one, schedule, cron, after, expected):
    zone = ZoneInfo("America/New_York")
    found = times(one, schedule, cron, zone.key, datetime.fromisoformat(after).replace(tzinfo=zone), 2)
    assert [f"{time.astimezone(zone):%m-%d %H:%M %Z}" for time in found] == expected


@pytest.mark.parametrize("fields, word", [
    ({"cron": "@daily", "timezone": "Europe/Berlim"}, "timezone"), ({"cron": "@daily", "timezone": "../../etc/passwd"}, "timezone"),
    ({"cron": "@daily", "timezone": "Europe"}, "timezone"), ({"cron": "@daily", "timezone": "localtime"}, "timezone"),
    ({"every_ms": 1_000, "timezone": "UTC"}, "timezone"), ({"cron": "@reboot"}, "cron"), ({"cron": "0 0 30 feb *"}, "no date"),
    ({"cron": "0 0 * * monday"}, "weekday"), ({"cron": "@daily", "missed": "all"}, "overlap"),
    ({"cron": "@daily", "input": {"scheduled_at": 1}}, "scheduled_at"),
])
def test_an_invalid_schedule_is_refused(one, schedule, fields, word):
    reply = respond(one, "PUT", schedule, {"workflow": "tick", **fields})
    assert reply.status_code == 400 and word in reply.json()["message"], reply.text


def test_a_paused_schedule_starts_nothing_and_resumes_without_the_times_that_have_passed(world):
    [node] = world.launch("a")

    def inputs() -> list[dict]:
        return [call(node, "GET", f"/api/executions/{run['id']}")["input"] for run in call(node, "GET", "/api/executions")]

    call(node, "PUT", "/api/workflows/tick", {"steps": [{"id": "pause", "wait": {"for_ms": 1}}]})
    # The next time is half a day away, so no run starts by chance.
    cron = f"0 {(datetime.now(UTC).hour + 12) % 24} * * *"
    call(node, "PUT", "/api/schedules/s", {"workflow": "tick", "cron": cron, "input": {"n": 1}})
    paused = call(node, "POST", "/api/schedules/s/pause")
    assert paused["paused"] and paused["next_at"] is None
    world.elapse(48 * HOUR)
    next_at = call(node, "POST", "/api/schedules/s/resume")["next_at"]
    assert inputs() == []
    world.elapse(13 * HOUR)
    assert poll(inputs, 30, "the schedule has run") == [{"n": 1, "scheduled_at": next_at}]


def test_the_times_during_a_takeover_are_not_missed(world):
    # With this profile, it takes several intervals of the schedule to detect a failure.
    world.profile = "lan"
    a, b = world.launch("a b")
    call(a, "PUT", "/api/workflows/tick", {"steps": [{"id": "pause", "wait": {"for_ms": 1}}]})
    names = [f"s{number}" for number in range(8)]
    for name in names:
        call(a, "PUT", f"/api/schedules/{name}?ack=2", {"workflow": "tick", "every_ms": 1_000, "overlap": "allow", "input": {"of": name}})
    inputs = {}

    def times() -> list[list[float]]:
        for run in call(b, "GET", "/api/executions?limit=1000"):
            if run["id"] not in inputs:
                inputs[run["id"]] = call(b, "GET", f"/api/executions/{run['id']}")["input"]
        return [sorted(datetime.fromisoformat(one["scheduled_at"]).timestamp() for one in inputs.values() if one["of"] == name)
                for name in names]

    poll(lambda: all(times()), 30, "all schedules have run")
    a.kill()
    killed = datetime.now(UTC).timestamp()
    poll(lambda: all(ran[-1] > killed + 1 for ran in times()), 50, "the other node has taken over", every=0.5)
    for ran in times():
        assert len(ran) == ran[-1] - ran[0] + 1, ran


def test_no_run_starts_while_an_earlier_one_is_running(world):
    [node] = world.launch("a")
    call(node, "PUT", "/api/workflows/slow", {"steps": [{"id": "work", "agent_id": "absent"}]})
    seen = {call(node, "PUT", "/api/schedules/s", {"workflow": "slow", "every_ms": 1_000})["last_at"]}
    poll(lambda: seen.add(call(node, "GET", "/api/schedules/s")["last_at"]) or len(seen) > 4, 30, "four times have passed")
    assert [run["id"] for run in call(node, "GET", "/api/executions")] == [call(node, "GET", "/api/schedules/s")["last_execution"]]
    assert call(node, "PUT", "/api/schedules/new", {"workflow": "slow", "cron": "@yearly"})["last_execution"] is None
