"""No caller can use up a limit for the others, and each limit has a way back that its error names.

The table is in support/exhaustion. Its slow cases run only with HYPHA_SOAK=1.
"""

import re

import pytest

from support.cluster import poll
from support.exhaustion import CASES, EXEMPT, Caller, Steps
from support.exhaustion.soorma import event_type, schema
from support.probes import documented_rows, running
from support.probes.inputs import DELETE, POST
from support.probes.table import Probe


def test_every_row_has_a_case_or_a_reason_why_no_caller_can_exhaust_it():
    documented, covered = set(documented_rows()), {row for case in CASES for row in case.rows}
    assert sorted(documented - covered - EXEMPT.keys()) == [], "add these rows to support/exhaustion"
    assert sorted((covered | EXEMPT.keys()) - documented) == [], "these rows are no longer in limits.md"
    assert sorted(covered & EXEMPT.keys()) == [], "these rows have a case, so they are not exempt"
    assert sorted(EXEMPT.keys() & set(documented_rows(containing="507"))) == [], "a limit that responds with 507 fills up"


def test_every_count_that_the_node_limits_has_a_case(one):
    limits = set(re.findall(r'^hypha_limit_refused_total{limit="(\w+)"}', one.get("/metrics").text, re.MULTILINE))
    # A case expects an error, but this limit only leaves an outcome uncounted. agents/test_rankings.py takes the same steps.
    limits.remove("rankings_bytes")
    assert "groups" in limits and sorted(limits - {case.name for case in CASES}) == []


def marks(case) -> list:
    return [mark for mark, applies in ((pytest.mark.soak, case.slow), (pytest.mark.alone, case.alone)) if applies]


@pytest.mark.parametrize("case", [pytest.param(case, id=case.name, marks=marks(case)) for case in CASES])
def test_one_caller_exhausts_a_limit(case, tmp_path):
    share = case.share if isinstance(case.share, range) else range(case.share, case.share + 1)

    def take(caller):
        response = caller.attempt(case.take(caller, len(caller.taken)))
        if response.status < 300:
            caller.taken.append(response)
        return response

    with running(case.probe, tmp_path) as target:
        first, *others = callers = [Caller(target, name, case.grants) for name in case.callers]
        for caller in reversed(callers):
            if request := case.prepare(caller):
                caller.must(request)

        if isinstance(case.take, Steps):
            case.take.fill(first, share.start)
        while (refusal := take(first)).status < 300:
            assert len(first.taken) < share.stop, "the caller has exceeded its share"
        assert refusal.status == case.status and case.says in refusal.body.decode(), refusal
        assert len(first.taken) in share, refusal

        for caller in others:
            target.require(take(caller), None, f", as {caller.name}")
        target.require(take(first), case.status, ", before the way back")

        if request := case.back(first):
            first.must(request)
        # A node learns only every 38 s which writes have reached all members.
        poll(lambda: target.require(take(first), None) is None, 90, "the first caller succeeds again", every=0.2)


def test_a_caller_deletes_only_its_own_definitions_unless_they_are_enforced(tmp_path):
    with running(Probe(None, ()), tmp_path) as target:
        owner, other = Caller(target, "owner"), Caller(target, "other")
        owner.must(event_type("e", "t"), schema("s", "1"))
        delete_type, delete_schema = DELETE("/v1/events/e/topics/t"), DELETE("/v1/schemas/s/versions/1")
        assert [other.attempt(request).status for request in (delete_type, delete_schema)] == [403, 403]
        target.send(POST("/v1/events", {"eventName": "e", "topic": "t", "payloadSchemaName": "s", "enforced": True}))
        assert [owner.attempt(request).status for request in (delete_type, delete_schema)] == [403, 403]
        target.send(delete_schema, 409)
        target.send(delete_type)
        assert [owner.attempt(delete_schema).status for _ in range(2)] == [204, 404]
