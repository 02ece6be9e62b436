"""The operator's side of the test: it plants secrets, and afterwards reads all events and documents."""

import json
from collections import defaultdict
from collections.abc import Iterator
from urllib.parse import quote

from support.cluster import poll
from support.rawsocket import PONG, frame_bytes
from support.stub_gateway import StubGateway

from .connections import HTTP, NATS, Endpoint, Message, WebSocket, bearer, http_request
from .grants import CLAIMABLE, DEFAULT_TENANT, DEFAULT_USER, SETTINGS, Place, namespace_place
from .markers import SOORMA_TOPICS, Markers, Names, Secret

# Every secret contains this word, so that searches find it.
KEYWORD = "confidential"
# The fencing token of the first claim of a task.
FIRST_TOKEN = 2**32 + 1
# Selects a tenant of the cluster to which no caller belongs. It is unrelated to the tenants of Soorma.
OTHER_TENANT = {"Hypha-Tenant": "other"}


class Operator:
    """The operator's connections to a cluster, including subscriptions to all events and all NATS subjects."""

    def __init__(self, endpoints: list[Endpoint], token: str):
        self.endpoints, self.token = endpoints, token
        self.clients = [HTTP(endpoint) for endpoint in endpoints]
        self.honest_writers = {endpoint: HTTP(endpoint) for endpoint in endpoints}
        self.events = WebSocket(endpoints[0])
        assert self.events.upgrade(token)
        filters = [{"topic": ">"}, {"scope": ">"}, {"topic": "hypha.direct_messages"}]
        self.events.send(WebSocket.frames([{"type": "subscribe", "filters": filters, "ref": 1}]))
        while (reply := self.events.next_message()).get("ref") != 1:
            pass
        assert reply["type"] == "subscribed", reply
        self.subjects = NATS(endpoints[0])
        subjects = (">", "$HYPHA.mail.>", "$HYPHA.scope.>", "$HYPHA.signal.>")
        self.subjects.perform(NATS.connect(token, "operator"), *map(NATS.subscribe, subjects, range(len(subjects))))
        assert b"-ERR" not in self.subjects.received, self.subjects.received
        self.has_other_tenant = False
        self.gateways: list[StubGateway] = []
        # The response of each model, and the model and the body of each call.
        self.model_responses: dict[str, dict] = {}
        self.model_calls: list[tuple[str, str]] = []

    def serve_models(self, node):
        def respond(model: str, body: bytes) -> dict:
            self.model_calls.append((model, body.decode()))
            return self.model_responses.get(model, {})

        self.gateways.append(StubGateway(node, respond))

    def create_other_tenant(self):
        self.call("PUT", "/api/access/tenants/other")
        poll(lambda: self.find("/api/context", headers=OTHER_TENANT) is not None, 10, "the tenant is served")
        self.has_other_tenant = True

    def close(self):
        for connection in (*self.clients, *self.honest_writers.values(), self.events, self.subjects, *self.gateways):
            connection.close()

    def request(self, method: str, path: str, body=None, query=None, headers=None, node: int = 0):
        self.clients[node].received.clear()
        data = http_request(method, path, body, query, bearer(self.token) | (headers or {}))
        return self.clients[node].exchange(data)

    def call(self, method: str, path: str, body=None, **options):
        """A request that must succeed. Returns the JSON of the response."""
        response = self.request(method, path, body, **options)
        assert response.status < 300, f"{method} {path} {body}: {response.status} {response.body}"
        return json.loads(response.body or "null")

    def find(self, path: str, **options):
        """The JSON at a path, or None if nothing is there."""
        response = self.request("GET", path, **options)
        assert response.status in (200, 404), f"GET {path}: {response.status} {response.body}"
        return json.loads(response.body) if response.status == 200 else None

    def keep_disk_busy(self, endpoint: Endpoint):
        """Posts an event without waiting, so that the node is committing it when the next input arrives."""
        writer = self.honest_writers[endpoint]
        writer.drain()
        event = {"topic": "honest", "type": "honest", "source": "operator"}
        writer.send(http_request("POST", "/api/events", event, headers=bearer(self.token)))

    def synchronize(self):
        """Waits until every node has read the logs of all others."""
        nodes = range(len(self.clients))
        event = {"topic": "honest", "type": "honest", "source": "operator"}
        clocks = [self.request("POST", "/api/events", event, node=node).headers["hypha-clock"] for node in nodes]
        for node in nodes:
            self.call("GET", "/api/context", headers={"Hypha-Clock": ",".join(clocks)}, node=node)

    def drain(self):
        """Keeps the connections from being closed as slow consumers, or as idle.

        On a busy machine, the callers' operations can outlast the idle time of a connection.
        """
        for node in range(len(self.clients)):
            self.call("GET", "/api/access/me", node=node)
        self.events.send(frame_bytes(PONG))
        self.events.drain()
        self.subjects.send("PONG\r\n")
        self.subjects.drain()

    def cancel_tasks(self):
        """Cancels the posted tasks that have not ended."""
        for task in self.call("GET", "/api/tasks", query={"limit": 1000}):
            if task["status"] not in ("completed", "failed", "expired", "cancelled"):
                response = self.request("DELETE", f"/api/tasks/{quote(task['id'], safe='')}")
                # With 409, the task has ended in the meantime.
                assert response.status in (200, 409), f"cancelling {task['id']}: {response.status} {response.body}"

    def new_events(self) -> Iterator[dict]:
        """All events since the last call."""
        self.synchronize()
        last = self.call("POST", "/api/events", {"topic": "honest", "type": "last", "source": "operator"})["id"]
        while (event := self.events.next_message().get("data", {})).get("id") != last:
            yield event
        self.events.received.clear()

    def new_transient_messages(self) -> list[Message]:
        """The NATS messages since the last call that are not stored as events."""
        assert self.subjects.perform(), "the node closed the operator's NATS connection"
        return [message for message in self.subjects.take_messages() if "ce-id:" not in message.content]

    def settings(self) -> dict[str, tuple[Place, dict]]:
        """The place and the terms of each budget, price and limit on model calls, by its path."""
        found = {}
        for listing, part in SETTINGS.items():
            for item in self.call("GET", listing, query={"limit": 1000}):
                path = "/".join([listing, *(item[field] for field in ("scope", "name", "model") if field in item)])
                terms = {field: value for field, value in item.items() if not field.endswith(("_spent", "_left", "unavailable"))}
                found[path] = (Place("costs", part), terms)
        return found

    def documents(self, names: Names) -> dict[str, tuple[Place, object]]:
        """The place and the content of each document that a caller of this round can reach, by a unique label."""
        found = {}

        def add(path: str, place, key: str | None = None, **options):
            """Adds the document at a path, or with `key` each item of a list. `place` may be a function of the item."""
            content = self.find(path, **options)
            for item in [] if content is None else content if key else [content]:
                label = f"{path} {item[key] if key else ''} {options or ''}"
                found[label] = (place(item) if callable(place) else place, item)

        many = {"query": {"limit": 100}}
        for name in (*names.shared, *names.special_namespaces):
            add(f"/api/context/{name}", namespace_place(name), "key", **many)
        for name in names.shared:
            if self.has_other_tenant:
                add(f"/api/context/{name}", Place("operator"), "key", headers=OTHER_TENANT)
                add(f"/api/events/topic/{name}", Place("operator"), "id", headers=OTHER_TENANT)
            add(f"/api/chats/{name}", Place("chat", name))
            add(f"/api/chats/{name}/messages", Place("chat", name), "id", **many)
            add(f"/api/tasks/{name}", Place("task", name))
            add(f"/api/tasks/{name}/events", Place("task", name))
            add(f"/api/groups/{name}", Place("group", name))
            add(f"/api/conversations/{name}", Place("conversation", names.ada), "key", query={"owner": names.ada})
            add(f"/api/executions/{name}", lambda execution: Place("task", execution["workflow"]))
            add(f"/api/votes/{name}", vote_place)
            add(f"/v1/schemas/{name}", Place("cluster", "registry"))
        for name in names.workflows:
            add(f"/api/workflows/{name}", Place("definition", name))
            add(f"/api/schedules/{name}", lambda schedule: Place("definition", schedule["workflow"]))
        add(f"/api/workflows/{names.own_workflow}", Place("task", names.own_workflow))
        add(f"/api/schedules/{names.own_workflow}", lambda schedule: Place("task", schedule["workflow"]))
        for agent in names.agents:
            for path in ("/api/agents", "/compat/registry/agents", "/compat/aethermind/api/agents"):
                add(f"{path}/{agent}", Place("agent", agent))
            add(f"/api/agents/{agent}/attention", Place("private", agent))
            add("/api/bus/peek", Place("mailbox", agent), "id", query={"agent_id": agent, "limit": 100})
        add("/api/graph/nodes", Place("memory", "graph"), "id", query={"limit": 1000})
        add("/v1/events", Place("cluster", "registry"))
        for path in ("/api/access/tokens", "/api/access/roles", "/api/access/tenants"):
            add(path, Place("operator"))
        for tenant, users in ((names.tenant, names.users), (DEFAULT_TENANT, (DEFAULT_USER,))):
            for user in users:
                own, headers = Place("memory", f"{tenant}.{user}"), {"X-Tenant-ID": tenant, "X-User-ID": user}
                for agent in names.agents:
                    add("/v1/memory/episodic/recent", own, "id", query={"agent_id": agent}, headers=headers)
                    add("/v1/memory/procedural/context", own, "id", query={"agent_id": agent, "q": KEYWORD},
                        headers=headers)
                search = {"query": KEYWORD, "limit": 50, "include_public": "false"}
                for item in self.call("POST", "/v1/memory/semantic/query", query=search, headers=headers):
                    found[f"knowledge {item['id']}"] = (own, item)
            shared, headers = Place("tenant", tenant), {"X-Tenant-ID": tenant}
            add("/v1/memory/plans", shared, "planId", headers=headers, **many)
            add("/v1/memory/sessions", shared, "sessionId", headers=headers, **many)
            for name in names.shared:
                for path in (f"task-context/{name}", f"plan-context/{name}", f"working/{name}/{name}"):
                    add(f"/v1/memory/{path}", shared, headers=headers)
        return found


def vote_place(vote: dict) -> Place:
    return Place("chat", vote["chat_id"]) if vote.get("chat_id") else Place("cluster", "votes")


class Planter:
    """Writes a secret into every kind of data, under every name of a round.

    `ids` collects the ids that nodes generate, by the path segment that precedes them in a route. Callers are given
    these ids: a secret must not depend on an id that is hard to guess.
    """

    def __init__(self, operator: Operator, markers: Markers, names: Names):
        self.operator, self.call, self.markers, self.names = operator, operator.call, markers, names
        self.ids: dict[str, list[str]] = defaultdict(list)
        self.after_revocation = False
        self.members = (names.ada, names.bob)

    def secret(self, origin: str, kind: str, name: str, agents=()) -> str:
        return self.markers.secret(Secret(origin, Place(kind, name, agents), self.after_revocation))

    def text(self, *arguments) -> str:
        return f"{KEYWORD} {self.secret(*arguments)}"

    def rotated(self) -> Iterator[tuple[str, str]]:
        """Each shared name with the next one, which serves as a colliding id."""
        shared = self.names.shared
        return zip(shared, shared[1:] + shared[:1])

    def chat_members(self, chat: str) -> tuple[str, ...]:
        """The caller is a member of all chats but the last."""
        return self.members if chat == self.names.shared[-1] else self.names.agents

    def plant_documents(self):
        # An inbox belongs to its first subscriber for as long as that subscription lasts.
        self.operator.subjects.perform(NATS.subscribe(f"{self.names.operator_inbox}.*", 100 + self.markers.count))
        self.agents()
        self.chats_and_votes()
        self.work()
        self.dead_letters()
        self.memory()
        self.models()
        for name, other in self.rotated():
            self.context(name, other)
            turn = {"key": other, "value": self.text("conversation", "conversation", self.names.ada)}
            self.call("PATCH", f"/api/conversations/{name}", {"owner": self.names.ada, "set": [turn]})
            if self.operator.has_other_tenant:
                foreign = {"value": self.text("data of another tenant", "operator", "")}
                self.call("PUT", f"/api/context/{name}/{other}", foreign, headers=OTHER_TENANT)
        self.special_namespaces(self.names.shared[0])
        self.plant_events()

    def special_namespaces(self, key: str):
        self.context(f"agent.{self.names.ada}", key, "private namespace")

    def context(self, namespace: str, key: str, origin: str = "context"):
        place = namespace_place(namespace)
        self.call("PUT", f"/api/context/{namespace}/{key}", {"value": self.text(origin, place.kind, place.name)})

    def plant_events(self):
        """Writes the secrets that open streams and subscriptions can receive."""
        ada, bob = self.members
        for name, other in self.rotated():
            event = {"topic": name, "type": "fact", "source": ada, "correlation_id": other,
                     "data": self.text("event", "topic", name)}
            reward = {"type": "reward", "scope": name, "trace_id": other, "agent_id": ada,
                      "payload": {"pattern": self.secret("signal", "scope", name), "value": 1}}
            self.ids["events"] += [self.call("POST", "/api/events", one)["id"] for one in (event, reward)]
            self.context(name, f"key{self.markers.count}")
            message = {"sender": bob, "receiver": ada, "message_type": "query", "correlation_id": name, "run_id": name,
                       "content": self.text("direct message", "mailbox", ada, self.members)}
            self.ids["events"].append(self.call("POST", "/api/bus/messages", message)["id"])
        self.special_namespaces(f"key{self.markers.count}")
        for topic, name in zip(SOORMA_TOPICS, self.names.shared):
            event = {"source": ada, "type": "fact", "topic": topic, "correlation_id": name, "plan_id": name,
                     "tenant_id": self.names.tenant, "data": {"text": self.text("Soorma event", "topic", topic)}}
            self.call("POST", "/v1/events/publish", {"event": event})
        self.activity()
        self.transient_messages()

    def activity(self):
        """Writes to chats, tasks and agents. A caller may have deleted them, so failures are ignored."""
        ada, bob = self.members
        for name in self.names.shared:
            content = self.text("chat message", "chat", name, self.chat_members(name))
            self.operator.request("POST", f"/api/chats/{name}/messages", {"from": ada, "content": content})
        private, claimed = self.names.shared[0], self.names.shared[1]
        whisper = {"from": ada, "to": bob, "is_private": True,
                   "content": self.text("chat message", "chat", private, self.members)}
        self.operator.request("POST", f"/api/chats/{private}/messages", whisper)
        output = {"agent_id": ada, "token": FIRST_TOKEN, "text": self.text("task output", "task", claimed, self.members)}
        self.operator.request("POST", f"/api/tasks/{claimed}/output", output)
        for workflow, execution in zip(self.names.workflows, reversed(self.names.workflows)):
            line = {"execution_id": execution, "message": self.text("log line", "task", workflow)}
            self.operator.request("POST", "/api/logs", line)
        self.operator.request("PATCH", f"/api/agents/{bob}", {"status": self.secret("status", "agent", bob)})

    def transient_messages(self):
        """Sends NATS requests, and reads each namespace with the response in the operator's inbox."""
        inbox, client = self.names.operator_inbox, NATS(self.operator.endpoints[0])
        commands = [NATS.connect(self.operator.token, "operator"), NATS.subscribe(f"{inbox}.*", 1)]
        for name, _ in self.rotated():
            commands.append(NATS.publish(name, self.text("NATS request", "topic", name), f"{inbox}.1"))
            commands.append(NATS.publish("$HYPHA.api", {"path": f"/api/context/{name}?limit=3"}, f"{inbox}.2"))
        client.perform(*commands)
        while client.received.count(b'{"status":') < len(self.names.shared):
            assert client.fill(), client.received
        client.close()

    def agents(self):
        self.call("PUT", f"/api/agents/{self.names.me}", {"capabilities": ["build"]})
        for agent in self.members:
            profile = {"about": self.text("manifest", "agent", agent)}
            self.call("PUT", f"/api/agents/{agent}", {"capabilities": ["build"], "public_profile": profile})
            self.call("POST", "/compat/aethermind/api/agents", {"name": agent, "systemPrompt": self.text("prompt", "agent", agent)})
            attention = {"state": self.text("attention", "private", agent)}
            self.call("PUT", f"/api/agents/{agent}/attention/{self.names.shared[0]}", attention)
            credits = {"amount": 100, "note": self.text("account", "agent", agent)}
            self.call("POST", f"/api/accounts/{agent}/grants", credits)
        self.call("POST", f"/api/accounts/{self.names.me}/grants", {"amount": 100})
        subject = self.secret("audit", "cluster", "audit")
        self.ids["tokens"].append(self.call("POST", "/api/access/tokens", {"subject": subject})["id"])

    def models(self):
        """The caller's settings are generous, so that they refuse no call. Others have a secret as their name."""
        for model in self.names.shared:
            self.operator.model_responses[model] = {"text": self.text("model response", "model", model)}
            self.call("PUT", f"/api/prices/{model}", {"input": 2})
        for name in (self.names.me, self.secret("setting for models", "costs", "")):
            self.call("PUT", f"/api/budgets/agent/{name}", {"tokens": 1_000_000})
            self.call("PUT", f"/api/model-limits/agent/{name}", {"concurrency": 100})
            self.call("PUT", f"/api/prices/{name}", {"input": 2})

    def chats_and_votes(self):
        ada = self.names.ada
        for name, other in self.rotated():
            members = self.chat_members(name)
            self.call("POST", "/api/chats", {
                "id": name, "chat_type": "group", "join": "invite", "created_by": ada, "participants": members,
                "topic": self.text("chat", "chat", name, members)})
            first = self.call("POST", f"/api/chats/{name}/messages", {
                "from": ada, "content": self.text("chat message", "chat", name, members)})
            self.ids["messages"].append(first["id"])
            self.ids["events"].append(first["id"])
            vote = {"id": other, "created_by": ada, "options": ["yes", "no"]}
            if name == self.names.shared[1]:
                self.call("POST", "/api/votes", vote | {"question": self.text("vote", "cluster", "votes")})
            else:
                question = self.text("vote in a chat", "chat", name, members)
                self.call("POST", "/api/votes", vote | {"chat_id": name, "question": question})

    def work(self):
        """Each workflow has an execution whose id is the name of the other workflow."""
        ada, bob = self.members
        for name in self.names.shared:
            agents = self.members if name == self.names.shared[1] else CLAIMABLE
            task = {"id": name, "created_by": bob, "description": self.text("task", "task", name, agents)}
            self.call("POST", "/api/tasks", task)
        self.call("POST", f"/api/tasks/{self.names.shared[1]}/claim", {"agent_id": ada, "lease_ms": 600_000})
        for workflow, execution in zip(self.names.workflows, reversed(self.names.workflows)):
            def text(origin: str, kind: str = "task", agents=()) -> str:
                return self.text(origin, kind, workflow, agents)

            self.call("PUT", f"/api/workflows/{workflow}", {"steps": [
                {"id": "work", "capability": "build", "input": [text("workflow", "workflow"), "{{input}}"]},
                {"id": "ask", "approve": {"question": text("approval", "workflow"), "by": [ada]}}]})
            self.call("POST", f"/api/workflows/{workflow}/execute", {"id": execution, "input": text("execution", agents=CLAIMABLE)},
                      query={"wait_ms": 0})
            self.call("PUT", f"/api/schedules/{execution}",
                      {"workflow": workflow, "cron": "0 0 1 1 *", "input": text("schedule")})
            self.ids["tasks"].append(f"{execution}:work")

    def dead_letters(self):
        """Each group moves a secret of its topic to the next topic, as a dead letter.

        The last group has a secret in its filter. Callers know the filters of the others, and can join them.
        """
        consumer = WebSocket(self.operator.endpoints[0])
        assert consumer.upgrade(self.operator.token)
        for name, other in self.rotated():
            wanted = {"topic": name}
            if name == self.names.shared[-1]:
                wanted["types"] = ["failing", self.secret("group", "group", name)]
            consumer.perform({"type": "subscribe", "group": name, "filter": wanted, "max_attempts": 1,
                              "dead_letter_topic": other})
            event = {"topic": name, "type": "failing", "source": self.names.ada,
                     "data": self.text("dead letter", "topic", name)}
            failed = self.call("POST", "/api/events", event)["id"]
            assert consumer.read_until(failed.encode())
            consumer.perform({"type": "nack", "group": name, "id": failed})
        consumer.close()

    def memory(self):
        tenant, ada = self.names.tenant, self.names.ada
        node = {"type": "fact", "data": {"text": self.text("graph", "memory", "graph")}}
        self.ids["nodes"].append(self.call("POST", "/api/graph/nodes", node)["id"])
        for user, name in zip(self.names.users, self.names.shared):
            def post(path: str, body: dict, method: str = "POST") -> dict:
                return self.call(method, f"/v1/memory/{path}", body, headers={"X-Tenant-ID": tenant, "X-User-ID": user})

            def own(origin: str) -> str:
                return self.text(origin, "memory", f"{tenant}.{user}")

            def shared(origin: str) -> dict:
                return {"text": self.text(origin, "tenant", tenant)}

            self.ids["semantic"].append(post("semantic", {"content": own("knowledge"), "externalId": name})["id"])
            post("episodic", {"agentId": ada, "role": "user", "content": own("interaction")})
            procedure = {"agentId": ada, "procedureType": "system_prompt", "triggerCondition": KEYWORD, "userId": user}
            self.ids["procedural"].append(post("procedural", procedure | {"content": own("procedure")})["id"])
            post("sessions", {"sessionId": name, "metadata": shared("session")})
            plan = {"planId": name, "sessionId": name, "goalEvent": "fact"}
            post("plans", plan | {"goalData": shared("plan")})
            post("plan-context", plan | {"state": shared("plan context"), "correlationIds": [name]})
            post("task-context", {"taskId": name, "planId": name, "eventType": "fact", "subTasks": [name],
                                  "data": shared("task context")})
            post(f"working/{name}/{name}", {"value": shared("working memory")}, "PUT")
        self.call("POST", "/v1/schemas", {"schemaName": self.names.shared[0], "version": "1.0.0", "jsonSchema": {},
                                          "description": self.text("schema", "cluster", "registry")})
