"""Cases for Soorma's events, memory and registry."""

from support.exhaustion.management import first_id
from support.exhaustion.table import Section, Steps, move
from support.probes.inputs import DELETE, KIB, POST, PUT, fields, names
from support.probes.soorma import knowledge, plan, plan_context, task_context, vector
from support.readers import EventStream


def listen(c, number: int):
    query = {"topics": "action-requests", "agent_id": c.item(number), "agent_name": c.item(number)}
    return c.t.own(EventStream(c.t.node, query, path="/v1/events/stream", headers=c.headers)).head


def delete_group(c) -> bytes:
    # The adapter would create the group of a connected client again.
    c.t.clients[c.t.attached].close()
    return DELETE(f"/api/groups/soorma%2F{c.item(0)}%2Faction-requests")


case = Section("Soorma: events")
case("soorma_groups", "agent names × topics", limit="groups", take=listen, says="DELETE /api/groups/{name}", back=delete_group)

case = Section("Soorma: memory")
for limit, path, create in (
    ("task_contexts", "task-context", task_context),
    ("plan_contexts", "plan-context", plan_context),
    ("plans", "plans", plan),
    ("sessions", "sessions", lambda id: POST("/v1/memory/sessions", {"sessionId": id})),
    ("working_memories", "working", lambda id: PUT(f"/v1/memory/working/{id}/k", {"value": 0})),
):
    case.count(limit, "documents of one kind", take=lambda c, n, create=create: create(c.item(n)),
               says="delete unused ones", back=lambda c, path=path: DELETE(f"/v1/memory/{path}/{c.item(0)}"))


def move_to_working_memory(c) -> bytes:
    c.must(PUT(f"/v1/memory/working/{c.name}/0", {"value": 0}))
    return PUT(f"/v1/memory/task-context/{c.name}", {"state": {"0": None}})


case("sub_tasks", "sub-tasks of a task; keys of its state", share=2,
     take=lambda c, n: task_context(f"{c.name}.{c.place}", subTasks=names(500, 8 + n)), says="let a sub-task delegate", back=move)
case("state_keys", "sub-tasks of a task; keys of its state", share=2, prepare=lambda c: task_context(c.name, state=fields(998)),
     take=lambda c, n: task_context(c.name, state={str(n): 0}), says="working memory", back=move_to_working_memory)
case("context_bytes", "a context, plan or session as a whole", share=2, status=413,
     take=lambda c, n: task_context(c.name, state={str(n): "x" * 400 * KIB}), says="working memory", back=move_to_working_memory)
case("working_keys", "keys of a plan's working memory", share=5_000, slow=True,
     take=Steps(lambda c, n: PUT(f"/v1/memory/working/shared/{c.item(n)}", {"value": 0})),
     says="delete or combine some", back=lambda c: DELETE(f"/v1/memory/working/shared/{c.item(0)}"))


def delete_knowledge(c) -> bytes:
    return DELETE(f"/v1/memory/semantic/{first_id(c)}")


def converse(c, number: int) -> bytes:
    user = ("X-Tenant-ID: t", f"X-User-ID: {c.name}{number}")
    return POST("/v1/memory/episodic", {"agentId": "a", "role": "user", "content": "c"}, headers=user)


case = Section("Soorma: searchable memory")
case.count("knowledge_entries", "pieces of knowledge and procedures together", take=lambda c, n: knowledge(c.item(n)),
           says="delete unused ones", back=delete_knowledge)
case.count("conversations", "conversations", take=converse,
           says="DELETE /v1/memory/admin/user", back=lambda c: DELETE(f"/v1/memory/admin/user/t/t/{c.name}0"))
case("vectors", "vectors of all indexes", flags=("--documents-bytes", "8GiB"), share=range(15_000, 16_384), slow=True,
     take=Steps(lambda c, n: knowledge(c.item(n), embedding=vector(n))), says="delete some knowledge", back=delete_knowledge)


def event_type(name: str, topic: str) -> bytes:
    return POST("/v1/events", {"eventName": name, "topic": topic})


def schema(name: str, version: str) -> bytes:
    return POST("/v1/schemas", {"schemaName": name, "version": version, "jsonSchema": {}})


DELETE_TYPE, DELETE_VERSION = "DELETE /v1/events/{event_name}/topics/{topic}", "DELETE /v1/schemas/{schema_name}/versions/{version}"

case = Section("Soorma: registry")
case.count("event_types", "event types", take=lambda c, n: event_type(c.item(n), "t"),
           says=DELETE_TYPE, back=lambda c: DELETE(f"/v1/events/{c.item(0)}/topics/t"))
case("event_type_topics", "topics of one event type", share=50, take=lambda c, n: event_type("shared", c.item(n)),
     says=DELETE_TYPE, back=lambda c: DELETE(f"/v1/events/shared/topics/{c.item(0)}"))
case.count("schemas", "schemas; versions of one", take=lambda c, n: schema(c.item(n), "1"),
           says=DELETE_VERSION, back=lambda c: DELETE(f"/v1/schemas/{c.item(0)}/versions/1"))
case("schema_versions", "schemas; versions of one", share=50, take=lambda c, n: schema("shared", c.item(n)),
     says=DELETE_VERSION, back=lambda c: DELETE(f"/v1/schemas/shared/versions/{c.item(0)}"))
