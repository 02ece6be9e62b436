"""Probes for the services that Hypha offers to agents of the Soorma SDK: events, memory, registry and tracker."""

from support.cluster import poll
from support.probes.inputs import ALL, DELETE, GET, KIB, POST, PUT, SHAPES, bus, fields, name, names, numbers, publish, tiny_fields, uid, words
from support.probes.table import Section
from support.probes.target import PATIENCE_S, SMALL_BUFFER

probe = Section("Soorma: events")


def event(topic: str = "action-requests", **more) -> dict:
    return bus({}, topic=topic) | more


def listen(t, agent: str, topics: str = "action-requests", **options):
    return t.stream({"topics": topics, "agent_id": agent, "agent_name": agent}, path="/v1/events/stream", **options)


@probe("events of one topic that a client holds", "ids kept for deduplication, per group and node")
def soorma_held_events(t):
    stream = listen(t, "bob")
    t.publish_all(3_000, lambda n: event(id=uid(n), correlation_id=name(n), response_event="done"))
    for number in range(3_000):
        while uid(number) not in stream.block():
            pass
        if number % 500 == 0:
            assert t.metric("soorma_under_way") <= 1_000


@probe("bytes that a client has not read")
def soorma_unread_bytes(t):
    stream = listen(t, "bob", receive_buffer=16 * SMALL_BUFFER)
    t.fill(100, lambda number: POST("/v1/events/publish", {"event": event(id=uid(number), data={"x": "x" * 150_000})}))
    assert t.metric("soorma_delivered_total") < 100
    while uid(99) not in stream.block():
        pass


@probe("agent names × topics")
def soorma_groups(t):
    # Each stream has a group for each of 8 topics, and the standard subscribers (`Subscribers`) use one more.
    streams = [listen(t, name(number), "*") for number in range(127)]
    for number in range(7):
        listen(t, f"single{number}")
    t.send(GET("/v1/events/stream?topics=action-requests&agent_id=more&agent_name=more"), 507)
    t.send(POST("/v1/events/publish", {"event": event(data={"x": numbers(50_000)}, id=uid(0))}))
    for stream in streams:
        while uid(0) not in stream.block():
            pass
    streams[0].close()
    poll(lambda: listen(t, "more"), PATIENCE_S, "an idle group is replaced")


@probe("requests whose sender is tracked", slow=True)
def soorma_requesters(t):
    listen(t, "ada", "action-results")
    t.publish_all(65_537, lambda number: event(correlation_id=name(number)))
    t.await_metric("soorma_requests", 65_536)


probe = Section("Soorma: memory")


def task_context(id: str = "t", **more) -> bytes:
    return POST("/v1/memory/task-context", {"taskId": id, "eventType": "e", **more})


def plan_context(id: str = "p", **more) -> bytes:
    return POST("/v1/memory/plan-context", {"planId": id, "goalEvent": "g", **more})


def plan(id: str = "p", **more) -> bytes:
    return POST("/v1/memory/plans", {"planId": id, "goalEvent": "g", **more})


def session(id: str = "s", **more) -> bytes:
    return POST("/v1/memory/sessions", {"sessionId": id, **more})


@probe("documents of one kind", slow=True)
def memory_documents(t):
    t.fill(100_000, lambda number: plan(name(number), sessionId="s", parentPlanId=name(0)), 507)
    t.fill(100_000, lambda number: plan_context(name(number), state={"status": "paused"}), 507)
    t.send(session())
    t.fill(99_999, lambda number: session(name(number)), 507)
    for path in ("/v1/memory/plans", "/v1/memory/sessions"):
        t.send(GET(f"{path}?{ALL}"), 422)
        assert len(t.get(f"{path}?limit=1000")) == 1_000
        assert t.get(f"{path}?user_id=nobody") == []
    assert t.get("/v1/memory/plans?status=running") == []
    for path in ("/v1/tracker/sessions/s/plans", f"/v1/tracker/plans/{name(0)}/sub-plans"):
        t.send(GET(path), 422)


@probe("plans or sessions in one list")
def memory_lists(t):
    for path, build, id, data in (("/v1/memory/plans", plan, "planId", "goalData"), ("/v1/memory/sessions", session, "sessionId", "metadata")):
        t.fill(1_001, lambda number: build(name(number)))
        t.boundary(1_000, lambda count: GET(f"{path}?limit={count}"), 422)
        for number in (0, 1_000):
            t.send(DELETE(f"{path}/{name(number)}"))
        newest = [name(number) for number in range(999, 0, -1)]
        assert [item[id] for item in t.get(f"{path}?{ALL}")] == newest
        assert [item[id] for item in t.get(path)] == newest[:20]
        t.fill(33, lambda number: build(f"large{number}", **{data: {"x": "x" * 500 * KIB}}))
        t.boundary(32, lambda count: GET(f"{path}?limit={count}"), 422)


@probe("sub-tasks of a task; keys of its state")
def sub_tasks(t):
    t.send(task_context(subTasks=names(1_000, 300), state=fields(1_000, 300)))
    t.send(task_context(subTasks=["more"]), 507)
    t.send(task_context(state={"more": 0}), 507)
    t.read(f"/v1/memory/task-context/by-subtask/{name(999, 300)}")


@probe("correlation ids of a plan")
def correlation_ids(t):
    t.boundary(1_000, lambda count: plan_context(correlationIds=names(count, 500)), 422)
    t.read(f"/v1/memory/plan-context/by-correlation/{name(999, 500)}")


@probe("keys of a plan's working memory", slow=True)
def working_memory(t):
    t.fill(10_000, lambda number: PUT(f"/v1/memory/working/p/{name(number, 200)}", {"value": 0}), 507)
    assert t.send(DELETE("/v1/memory/working/p"))["countDeleted"] == 10_000


@probe("one value: `data`, a key of a state, a sub-task, …")
def memory_value(t):
    for shape in SHAPES:
        t.boundary(512 * KIB, lambda size: PUT("/v1/memory/working/p/k", {"value": shape(size)}), 413)
        t.read("/v1/memory/working/p/k")


@probe("a context, plan or session as a whole")
def memory_document(t):
    t.send(task_context(state={"a": numbers(448 * KIB)}))
    # Names and the other fields count, too.
    t.boundary(447 * KIB, lambda size: task_context(state={"b": numbers(size)}), 413, beyond=KIB)
    t.read("/v1/memory/task-context/t")


@probe("an id, a name, a key", "a tenant and an id of the path together")
def memory_names(t):
    t.boundary(1_024, lambda size: task_context("x" * size), 422)
    t.boundary(1_024, lambda size: task_context(state=fields(1, size)), 422)
    t.boundary(1_024, lambda size: PUT(f"/v1/memory/working/p/{'k' * size}", {"value": 0}), 422)
    tenant = (f"X-Tenant-ID: {'/' * 256}", f"X-User-ID: {'/' * 256}")
    t.send(PUT(f"/v1/memory/working/{'%2F' * 1_024}/k", {"value": 0}, headers=tenant))
    # Only the name of a conversation can exceed the limit, because it also contains the user.
    body = {"role": "user", "content": "c"}
    t.boundary(830, lambda size: POST("/v1/memory/episodic", body | {"agentId": "/" * size}, headers=tenant), 422, beyond=30)


@probe("fields that one request changes")
def memory_changes(t):
    """The largest possible request replaces 1,000 keys and completes 1,000 sub-tasks. A larger one hits the limit on keys."""
    completed = {"_sub_tasks": dict.fromkeys(names(1_000), {"status": "completed"})}
    t.send(task_context(state=fields(1_000)))
    t.send(PUT("/v1/memory/task-context/t", {"state": dict.fromkeys(names(1_000)) | fields(1_000, 9) | completed}))
    t.send(PUT("/v1/memory/task-context/t", {"state": fields(4_097)}), 507)


probe = Section("Soorma: searchable memory")


def knowledge(content: str, **more) -> bytes:
    return POST("/v1/memory/semantic", {"content": content, **more})


def interaction(content: str, agent: str = "ada", **more) -> bytes:
    return POST("/v1/memory/episodic", {"agentId": agent, "role": "user", "content": content, **more})


def query(text: str, limit: int = 100) -> bytes:
    return POST(f"/v1/memory/semantic/query?limit={limit}&query={text.replace(' ', '+')}")


def recall(agent: str = "ada") -> bytes:
    return GET(f"/v1/memory/episodic/search?agent_id={agent}&q=0001&limit=100")


def vector(number: int, size: int = 4_096) -> list[int]:
    return [number + 1] + [1] * (size - 1)


@probe("pieces of knowledge and procedures together", slow=True)
def knowledge_entries(t):
    t.fill(100_000, lambda number: knowledge(f"{words(320)} {number}"), 507)
    assert len(t.search(query(words(320)))) == 100


@probe("conversations", slow=True)
def conversations(t):
    t.fill(100_000, lambda number: interaction("0001 hi", name(number)), 507)
    assert len(t.search(recall(name(0)))) == 1


@probe("interactions of one conversation", slow=True)
def interactions(t):
    t.fill(10_000, lambda number: interaction(words(100, number)))
    assert t.metric("recall_interactions_dropped_total") == 0
    t.send(interaction("more"))
    assert t.metric("recall_interactions_dropped_total") > 0
    t.search(recall())


@probe("interactions of one conversation", slow=True)
def conversation_bytes(t):
    t.fill(250, lambda number: interaction(words(64 * KIB, number * 14_000)))
    assert t.metric("recall_interactions_dropped_total") == 0
    t.search(recall())
    t.fill(7, lambda _: interaction(words(64 * KIB)))
    assert t.metric("recall_interactions_dropped_total") > 0
    t.search(recall())


@probe("text that one search indexes, here and in [shared context](#shared-context)", slow=True)
def conversation_index_steps(t):
    t.fill(128, lambda number: interaction(words(64 * KIB, number * 14_000)))
    t.send(recall(), 503)
    assert len(t.search(recall())) == 1


@probe("a content; its metadata")
def knowledge_size(t):
    t.boundary(64 * KIB, lambda size: knowledge(words(size)), 413)
    t.boundary(64 * KIB, lambda size: knowledge("c", metadata=tiny_fields(size)), 413)
    assert len(t.search(query("0001 c"))) == 2


@probe("numbers of a vector")
def vector_size(t):
    t.boundary(4_096, lambda size: knowledge("c", embedding=vector(0, size)), 422)
    assert len(t.boundary(4_096, lambda size: POST("/v1/memory/semantic/query", {"embedding": vector(0, size)}), 422)) == 1


@probe("vectors of all indexes", flags=("--documents-bytes", "8GiB"), slow=True)
def vector_bytes(t):
    # 32,768 vectors of 16 KiB would fill the limit, but each has an overhead.
    t.fill(31_000, lambda number: knowledge(name(number), embedding=vector(number)))
    assert any(t.exchange(knowledge(name(number), embedding=vector(number))).status == 507 for number in range(31_000, 32_768))
    t.search(POST("/v1/memory/semantic/query?limit=100", {"embedding": vector(0)}))


@probe("words of a query; letters of a word")
def query_words(t):
    t.send(knowledge(f"needle {'a' * 40}b"))
    assert [len(t.search(query(" ".join([*names(count), "needle"])))) for count in (63, 64)] == [1, 0]
    assert [len(t.search(query("a" * count + "c"))) for count in (39, 40)] == [0, 1]


@probe("results")
def search_results(t):
    t.fill(101, lambda number: knowledge(f"needle {number} ".ljust(60 * KIB, "."), metadata={"x": numbers(60 * KIB)}))
    t.send(query("needle", 101), 422)
    assert len(t.search(query("needle"))) == 100


@probe("results", slow=True)
def recalled_metadata(t):
    t.fill(100, lambda _: interaction("0001 hi", metadata={"x": numbers(63 * KIB)}))
    for found in (t.get("/v1/memory/episodic/recent?agent_id=ada&limit=100"), t.search(recall())):
        assert [item["metadata"] for item in found] == [{"x": numbers(63 * KIB)}] * 100


@probe("conversations whose index is in memory", flags=("--documents-bytes", "8GiB"), slow=True)
def conversation_indexes(t):
    for agent in names(51):
        t.fill(10_000, lambda _: interaction("0001 hi", agent))
        t.search(recall(agent))
    assert t.metric("recall_episodes_open") <= 500_000
    assert len(t.search(recall(name(0)))) == 100


probe = Section("Soorma: registry")


def register(id: str = "a", **more) -> bytes:
    return POST("/v1/agents", {"agent": {"agentId": id, "name": id, **more}})


def schema(schema_name: str = "s", version: str = "1.0.0") -> bytes:
    return POST("/v1/schemas", {"schemaName": schema_name, "version": version, "jsonSchema": {}, "ownerAgentId": "a"})


@probe("agents in one response", slow=True)
def registry_list(t):
    t.fill(10_000, lambda number: register(name(number), consumedEvents=["e"]))
    assert t.get("/v1/agents")["count"] == t.get("/v1/agents/discover?consumed_event=e")["count"] == 10_000
    t.send(register("more"))
    t.send(GET("/v1/agents"), 422)


@probe("capabilities; events of one list", "an agent's registration")
def registration_size(t):
    t.boundary(1_000, lambda count: register("a", capabilities=[{"taskName": task} for task in names(count, 200)]), 422)
    t.boundary(1_000, lambda count: register("b", consumedEvents=names(count, 200)), 422)
    t.boundary(670 * KIB, lambda size: register("c", capabilities=[{"taskName": "t", "x": numbers(size)}]), 413, beyond=40 * KIB)
    t.read("/v1/agents", "/api/agents")


@probe("event types", slow=True)
def event_types(t):
    t.fill(10_000, lambda number: POST("/v1/events", {"eventName": name(number, 200), "topic": "action-requests"}), 507)
    assert t.get("/v1/events")["count"] == 10_007, "the seven events of the nodes do not count against the limit"


@probe("topics of one event type")
def event_type_topics(t):
    t.fill(100, lambda number: POST("/v1/events", {"eventName": "e", "topic": name(number)}), 507)


@probe("schemas; versions of one", "the name of a version", slow=True)
def schemas(t):
    t.boundary(128, lambda size: schema(version="v" * size), 422)
    t.fill(99, lambda number: schema(version=f"1.0.0-{'a.' * 55}{number}"), 507)
    t.fill(9_999, lambda number: schema(name(number)), 507)
    t.read("/v1/schemas?owner_agent_id=a", "/v1/schemas/s")


@probe("versions, or definitions of event types, in one list", flags=("--documents-bytes", "8GiB"), slow=True)
def schema_list(t):
    t.fill(499_000, lambda number: schema(name(number // 100), f"1.0.{number % 100}"))
    t.read("/v1/schemas?owner_agent_id=a")
    t.fill(1_001, lambda number: schema(f"more{number}"))
    t.send(GET("/v1/schemas?owner_agent_id=a"), 422)


probe = Section("Soorma: tracker")

PLAN_VIEWS = ("/v1/tracker/plans/p", "/v1/tracker/plans/p/actions", "/v1/tracker/plans/p/timeline", "/v1/plans/p")


def timeline(t) -> list:
    return t.get("/v1/tracker/plans/p/timeline")["events"]


@probe("events of a plan")
def plan_events(t):
    t.send(plan())
    t.publish_all(2_000, lambda _: event(correlation_id="p", data={"x": numbers(100)}))
    assert len(timeline(t)) == 2_000
    t.read(*PLAN_VIEWS)
    t.send(publish(event(correlation_id="p")))
    t.send(GET("/v1/tracker/plans/p"), 422)


@probe("correlation ids of a plan; its delegated tasks")
def plan_correlations(t):
    # The id of the plan is one of its correlation ids.
    t.send(plan_context(correlationIds=names(255)))
    t.publish_all(255, lambda number: event(correlation_id=name(number)))
    assert len(timeline(t)) == 255
    t.read(*PLAN_VIEWS)
    t.send(task_context("t", planId="p"))
    t.send(GET("/v1/tracker/plans/p"), 422)
    t.fill(257, lambda number: task_context(f"t{number}", planId="q", subTasks=[f"{number}.{n}" for n in range(100)]))
    t.send(GET("/v1/tracker/plans/q"), 422)


@probe("events found by their `plan_id` alone", "events used for an agent's metrics", slow=True)
def tracker_windows(t):
    def completed():
        return t.get("/v1/tracker/metrics?agent_id=bob&period=1h")["completed_tasks"]

    def push_back(count):
        t.publish_all(count, lambda number: event(correlation_id=name(number)))

    t.send(plan())
    t.send(register("bob"))
    t.send(publish([event(plan_id="p", correlation_id="c", response_event="done"),
                    event("action-results", type="done", source="bob", correlation_id="c")]))
    # Queue groups add a few entries of their own to the log.
    push_back(7_500)
    assert timeline(t)
    push_back(700)
    assert not timeline(t)
    push_back(7_000)
    assert completed() == 1
    push_back(1_200)
    assert completed() == 0


@probe("events and task contexts of one plan")
def plan_bytes(t):
    t.send(plan())
    t.fill(6, lambda _: publish(event(correlation_id="p", data={"x": "x" * 1_000_000})))
    t.read(*PLAN_VIEWS)
    t.fill(6, lambda _: publish(event(correlation_id="p", data={"x": numbers(1_000_000)})))
    t.send(GET("/v1/tracker/plans/p"), 422)


@probe("plans in one response")
def tracked_plans(t):
    t.fill(1_000, lambda number: plan(name(number), sessionId="s"))
    t.publish_all(8_000, lambda number: event(plan_id=name(number % 1_000), correlation_id=f"c{number}"))
    assert len(t.get("/v1/tracker/sessions/s/plans")) == 1_000
    t.send(plan("more", sessionId="s"))
    t.send(GET("/v1/tracker/sessions/s/plans"), 422)
