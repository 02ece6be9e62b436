"""Nodes of the previous release and of this build see each other's clients. That state is not in the log, so no fixture covers it."""

import pytest

from support import releases
from support.agents import places
from support.cluster import poll
from support.journal import Holder, step
from support.nats_wire import Wire, with_nats
from support.rankings import outcome
from support.readers import EventStream
from support.world import call, settle

pytestmark = pytest.mark.soak


def test_sessions_and_subjects_reach_the_other_release(make_cluster):
    cluster = make_cluster(2, profile="lan")
    with_nats(cluster)
    old, new = cluster
    old.command[0] = releases.previous_binary()
    cluster.start()
    for here, there in ((old, new), (new, old)):
        with EventStream(here, {"topic": here.name}, agent=here.name, group=here.name) as stream:
            stream.next("subscribed")
            poll(lambda: places(there, here.name) == [(here.name, "stream")], 10, f"{there.name} lists the session")
        poll(lambda: not places(there, here.name), 10, f"{there.name} sees the session end")
        receiver = Wire(here.nats)
        receiver.exchange(f"SUB {here.name} 1\r\n")
        poll(lambda: there.metric("hypha_nats_peer_interests") == 1, 10, f"{there.name} knows the subscription")
        Wire(there.nats).exchange(Wire.publication(here.name, b"hello"))
        assert receiver.message()[1] == b"hello"


def test_the_previous_release_reads_events_and_messages_with_a_trace_context(make_cluster):
    old, new = cluster = make_cluster(2)
    old.command[0] = releases.previous_binary()
    cluster.start()
    trace = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"
    call(new, "PUT", "/api/agents/ada", {})
    call(new, "POST", "/api/chats", {"id": "lab"}, "ada")
    sent = [("/api/events", outcome("dates", "iso"), "/api/events/scope/dates"),
            ("/api/events", {"topic": "news", "type": "note", "source": "ada"}, "/api/events/topic/news"),
            ("/api/chats/lab/messages", {"from": "ada", "content": "hi"}, "/api/chats/lab/messages")]
    for path, body, listed in sent:
        assert new.post(path, body, headers={"traceparent": trace}).ok
        settle([old, new])
        assert [one["traceparent"] for one in call(old, "GET", listed)] == [trace]


def test_each_release_confirms_the_commits_of_the_other(make_cluster):
    old, new = cluster = make_cluster(2, profile="lan")
    old.command[0] = releases.previous_binary()
    cluster.start()
    for coordinator in (old, new):
        holder = Holder.of_task(coordinator)
        settle([old, new])
        # The coordinator asks its peer for a copy, unless that has forwarded the request.
        for number, holder.node in enumerate((old, new, old, new)):
            holder.append(step(f"pay#{number}"))
