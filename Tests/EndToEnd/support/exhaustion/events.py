"""Cases for memory, queue groups, backlogs, mailboxes, shared context and the graph."""

from support.exhaustion.table import Section
from support.probes.events import mail, take
from support.probes.inputs import DELETE, KIB, MIB, PATCH, POST, PUT, bus, fields, publish, uid
from support.probes.work import execute
from support.readers import EventStream

case = Section("Requests and connections")
case("documents_bytes", "documents and signals together", "a caller's share of documents and signals",
     flags=("--documents-bytes", "16MiB"), share=range(40, 44),
     take=lambda c, n: PUT(f"/api/context/global/{c.item(n)}", {"value": "x" * 100_000}),
     says="delete some of its data", back=lambda c: c.must(*(DELETE(f"/api/context/global/{c.item(n)}") for n in range(2))))


def create_group(c, name: str, topic: str = "jobs"):
    with EventStream(c.t.node, {"topic": topic}, group=name, headers=c.headers) as stream:
        return stream.head


case = Section("Queue groups")
case.count("groups", "groups", take=lambda c, n: create_group(c, c.item(n)),
           says="DELETE /api/groups/{name}", back=lambda c: DELETE(f"/api/groups/{c.item(0)}"))


def jobs(c, number: int):
    """Publishes 32 KB on the caller's own topic. The later callers publish enough to have a backlog too."""
    request = publish(bus("x" * 32_000, topic=f"jobs.{c.name}", source=c.name, correlation_id=c.item(number)))
    c.must(*[request] * (0 if c.name == "first" else 5))
    return request


def own_group(c):
    c.t.require(create_group(c, c.name, f"jobs.{c.name}"), 200)


def own_group_under_policy(c):
    c.t.send(PUT("/api/retention/jobs.%3E", {"max_bytes": MIB}))
    own_group(c)


def later_wait(c) -> bytes:
    """The correlation id is not known yet, so the execution needs every event of the topic."""
    wait = {"id": "b", "depends_on": ["a"], "wait": {"topic": f"jobs.{c.name}", "correlation_id": "{{a}}"}}
    return execute(c.name, [{"id": "a", "agent_id": "bob"}, wait])


def close_mailboxes(c, *agents: str):
    """The operator does it, because a sender may not close a mailbox that others use."""
    for agent in agents:
        c.t.send(DELETE(f"/api/bus/mailbox/{agent}"))


SMALL_LOG = ("--log-bytes", "1MiB")
# A node measures backlogs in the background, so it accepts some more events than fit.
BACKLOG = {"take": jobs, "share": range(30, 5_000)}
DELETE_GROUP = {"says": "DELETE /api/groups/{name}", "back": lambda c: DELETE(f"/api/groups/{c.name}")}

case = Section("Log and replication")
case("backlog_on_disk", "backlogs of queue groups [on disk](retention.md#backlogs-on-disk)",
     flags=(*SMALL_LOG, "--history-bytes", "4MiB"), node={"durable": True}, prepare=own_group, **BACKLOG, **DELETE_GROUP)

case = Section("Retention")
case("backlog_of_group", "pinned events", flags=SMALL_LOG, prepare=own_group, **BACKLOG, **DELETE_GROUP)
case("backlog_of_execution", "pinned events", flags=SMALL_LOG, prepare=later_wait, **BACKLOG,
     says="cancel it", back=lambda c: POST(f"/api/executions/{c.name}/cancel"))
case("backlog_of_mailbox", "pinned events", flags=SMALL_LOG, share=range(10, 499),
     take=lambda c, _: mail("payroll", "x" * 100_000, c.name),
     says="DELETE /api/bus/mailbox/{agent_id}", back=lambda c: close_mailboxes(c, "payroll"))
case("backlogs_of_owner", "pinned events", flags=SMALL_LOG, share=range(70, 120), take=lambda c, n: mail(c.item(n), "x" * 500_000, c.name),
     says="close the mailboxes", back=lambda c: close_mailboxes(c, *map(c.item, range(len(c.taken)))))
case("backlog_of_policy", "pending events of one policy", prepare=own_group_under_policy, **BACKLOG, **DELETE_GROUP)


def take_one(c):
    c.t.send(take("payroll", "max=1"))


case = Section("Messages and requests")
case.count("mailboxes", "mailboxes", take=lambda c, n: mail(f"unknown.{c.item(n)}", sender=c.name),
           says="DELETE /api/bus/mailbox/{agent_id}", back=lambda c: DELETE(f"/api/bus/mailbox/unknown.{c.item(0)}"))
# Each message has another sender's name, which must not count.
case("messages", "messages in a mailbox", share=500, take=lambda c, n: mail("payroll", sender=c.item(n)),
     says="let its agent take some", back=take_one)

case = Section("Shared context")
case.count("namespaces", "namespaces", take=lambda c, n: PUT(f"/api/context/{c.item(n)}/k", {"value": 0}),
           says="delete all keys of an unused one", back=lambda c: DELETE(f"/api/context/{c.item(0)}/k"))
case("keys", "keys of a namespace", share=50,
     take=lambda c, n: POST("/api/batch", {"writes": [
         {"context": {"namespace": "global", "key": c.item(100 * n + key), "value": 0}} for key in range(100)]}),
     says="delete some", back=lambda c: c.must(*(DELETE(f"/api/context/global/{c.item(key)}") for key in range(100))))


def to_shared_context(remove) -> dict:
    """The way back from the size limit of a document. `remove` returns the request that takes a large value out of it."""
    return {"says": "store large data in shared context",
            "back": lambda c: c.must(*(PUT(f"/api/context/large/{half}", {"value": "x" * 500_000}) for half in "ab"), remove(c))}


def graph_node(c) -> str:
    return uid(len(c.name))


def patch_node(c, data: dict) -> bytes:
    return PATCH(f"/api/graph/nodes/{graph_node(c)}", {"data": data})


case = Section("Graph")
case("graph_fields", "fields of a node's data", share=2, status=400,
     prepare=lambda c: POST("/api/graph/nodes", {"id": graph_node(c), "type": "t", "data": fields(3_998)}),
     take=lambda c, n: patch_node(c, {str(n): 0}),
     says="nest further data", back=lambda c: patch_node(c, {"0": {"0": 0, "1": 0}, "1": None}))
case("graph_bytes", "a node with its data and edges", share=8, status=413, slow=True,
     prepare=lambda c: POST("/api/graph/nodes", {"id": graph_node(c), "type": "t"}),
     take=lambda c, n: patch_node(c, {str(n): "x" * (MIB - KIB)}),
     **to_shared_context(lambda c: patch_node(c, {"0": None})))
