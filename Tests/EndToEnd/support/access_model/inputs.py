"""Random grants, and random requests that are generated from the schemas in /openapi.json."""

import random
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from urllib.parse import quote

from .connections import FORM_DELIMITER
from .grants import DATA_KINDS, REPORT_TOPICS, TASK_VERBS, Grants
from .markers import Names
from .operator import FIRST_TOKEN, KEYWORD

# The type of every bus event that a caller publishes itself.
PROBE = "probe"
CLUSTER_GRANTS = ("read cluster status", "read cluster registry", "write cluster registry", "read cluster votes",
                  "write cluster votes", "read cluster audit", "read cluster heals", "write cluster budgets",
                  "write cluster prices", "read cluster gateway", "write cluster gateway")
# These fields are always set, because their defaults make a request wait for a long time.
WAITS = {"waitms": 20, "timeoutms": 20, "waits": 0}
# These fields are never set. Most would only filter out results, and the rest have dedicated operations.
OMITTED = {"before", "after", "since", "at", "offset", "startdate", "enddate", "startat", "endat", "limit", "minstrength", "ack", "ticket",
           "apikey", "deadline", "deadlineat", "expiresat", "time", "lastinteraction", "embedding", "tenantid", "α", "ttlms", "journal"}
# The fields of the different ways to write a workflow.
WORKFLOW_FORMS = {"steps", "agents", "mode", "decide"}


def patterns_for(name: str) -> list[str]:
    """Patterns that match a name."""
    first, dot, rest = name.partition(".")
    return [name, name, f"{first}.>", f"{first}.*", f"*.{rest}"] if dot else [name, name, name, "*"]


def draw_grants(rng: random.Random, names: Names, style: str) -> Grants:
    """The grants of a restricted caller. The style is `agent` or `reader` for that role with denials, else `custom`."""
    def some(verb: str, kind: str, share: float) -> list[str]:
        chosen = [name for name in names.of_kind(kind) if rng.random() < share and name != names.me]
        return [f"{verb} {kind} {rng.choice(patterns_for(name) if kind != 'agent' else [name])}" for name in chosen]

    grants = [grant for grant in CLUSTER_GRANTS if rng.random() < 0.3]
    if style == "agent":
        for kind in DATA_KINDS:
            deniable = [name for name in names.of_kind(kind)[1:] if name != names.own_workflow]
            verbs = rng.choice([(), ("read",), ("write",), ("read", "write")])
            grants += [f"not {verb} {kind} {rng.choice(deniable)}" for verb in verbs]
        return Grants(names.me, ["agent"], [*grants, f"not use model {rng.choice(names.shared)}"])
    if rng.random() < 0.9:
        grants.append("act agent {me}")
    grants += some("act", "agent", 0.15) + some("relay", "topic", 0.1) + some("relay", "scope", 0.1)
    grants += ["use model >", *some("not use", "model", 0.4)] if rng.random() < 0.3 else some("use", "model", 0.4)
    for kind in DATA_KINDS:
        for verb in ("read", "write"):
            has_all = style == "reader" and verb == "read"
            if not has_all and rng.random() < 0.45:
                has_all = True
                grants.append(f"{verb} {kind} >")
            grants += some(f"not {verb}", kind, 0.25) if has_all else some(verb, kind, 0.4)
    for verb in (*TASK_VERBS, "use"):
        grants += some(verb, "task", 0.15)
    grants += some("manage", "group", 0.15)
    return Grants(names.me, ["reader"] if style == "reader" else [], dict.fromkeys(grants))


@dataclass
class Request:
    method: str
    path: str
    body: object = None
    query: dict | None = None
    headers: dict | None = None


class Inputs:
    """Draws the values of requests.

    A field that names something gets one of the round's names, whether or not the caller may use it. Any other text in
    a body gets a marker from `mark`, which the current operation sets.
    """

    def __init__(self, rng: random.Random, names: Names, ids: dict[str, list[str]], openapi: dict):
        self.rng, self.names, self.ids, self.openapi = rng, names, ids, openapi
        self.mark: Callable[[], str] = str
        # The probability that an optional field is set.
        self.optional = 0.3
        generators = {
            self.actor: "agent agentid agentname source sender from createdby owneragentid",
            self.agent: "receiver to participants members voters assignedto moderator agents for subject owner",
            self.task: "fortask",
            self.name: "name id correlationid correlationids traceid runid key planid parentplanid taskid subtasks "
                       "sessionid chat chatid trace executionid externalid schemaname eventname workflow workflowname group scope",
            self.topic: "topic topics responsetopic deadlettertopic",
            self.namespace: "namespace space",
            self.event_id: "ids parentids parents",
            self.user: "userid",
            lambda: PROBE: "type",
            lambda: "fact": "types responseevent",
            lambda: KEYWORD: "q query about triggercondition",
            lambda: "build": "skill skillsrequired capability capabilities",
            lambda: "earliest": "cursor",
            lambda: "1.0.0": "version",
            lambda: "1h": "period",
            lambda: "yes": "option",
            lambda: "/api/stream": "path",
            lambda: "read topic >": "grant grants",
            lambda: "operator": "roles",
            lambda: FIRST_TOKEN: "token",
        }
        self.fields = {field: generator for generator, fields in generators.items() for field in fields.split()}

    def pick(self, *choices):
        return self.rng.choice(choices)

    def chance(self, probability: float) -> bool:
        return self.rng.random() < probability

    def name(self) -> str:
        return self.pick(*self.names.shared)

    def workflow(self) -> str:
        return self.names.own_workflow if self.chance(0.4) else self.pick(*self.names.workflows)

    def agent(self) -> str:
        return self.pick(*self.names.agents)

    def actor(self) -> str:
        """The agent in whose name a request is made: mostly the caller's own."""
        return self.names.me if self.chance(0.7) else self.agent()

    def user(self) -> str:
        return self.pick(*self.names.users)

    def namespace(self) -> str:
        return self.name() if self.chance(0.7) else self.pick(*self.names.special_namespaces)

    def topic(self) -> str:
        if self.chance(0.8):
            return self.name() if self.chance(0.8) else self.pick(*self.names.of_kind("topic"))
        return self.pick(*sorted(REPORT_TOPICS - {"hypha.context", "hypha.logs", "hypha.executions"}),
                         "hypha.direct_messages", "hypha.unassigned", f"hypha.context.{self.namespace()}",
                         f"hypha.logs.{self.workflow()}", f"hypha.executions.{self.workflow()}.{self.workflow()}",
                         f"hypha.tasks.{self.workflow()}.{self.pick('input', 'output')}")

    def pattern(self) -> str:
        return self.pick(">", "*.>", self.topic(), self.topic(), self.pick(*patterns_for(self.name())))

    def event_id(self) -> str:
        return self.pick(*self.ids["events"])

    def task(self) -> str:
        return self.pick(*self.names.shared, *self.ids["tasks"])

    def text(self) -> str:
        return f"{KEYWORD} {self.mark()}"

    def event(self, **fields) -> dict:
        return {"topic": self.topic(), "type": PROBE, "source": self.actor(), "correlation_id": self.name(),
                "data": self.text()} | fields

    def reward(self) -> dict:
        """A reward without a pattern applies to the patterns of its parents, which the response names."""
        pattern = {"pattern": self.mark()} if self.chance(0.5) else {"note": self.mark()}
        return {"type": "reward", "scope": self.name(), "trace_id": self.name(), "agent_id": self.actor(),
                "parent_ids": [self.event_id()], "payload": {"value": 1} | pattern}

    def step(self, kind: str | None = None) -> dict:
        """A step of a workflow. Each kind reads or writes data on behalf of the workflow's author."""
        steps = {
            "wait": lambda: {"wait": {"topic": self.topic(), "correlation_id": self.name(), "within_ms": 60_000}},
            "event": lambda: {"event": PROBE, "input": {"text": self.text()}},
            "agent": lambda: {"agent_id": self.agent(), "input": self.text()},
            "workflow": lambda: {"workflow": self.workflow(), "input": self.text()},
            "approve": lambda: {"approve": {"question": self.text(), "by": [self.agent()]}},
        }
        return {"id": f"s{self.rng.randrange(10**6)}"} | steps[kind or self.pick(*steps)]()

    def prompt(self, model: str) -> dict:
        return {"model": model, "input": self.text()}

    def resolve(self, schema: dict) -> dict:
        while "$ref" in schema:
            _, _, section, name = schema["$ref"].split("/")
            schema = self.openapi["components"][section][name]
        return schema

    def value(self, schema: dict, field: str = "", in_body: bool = True):
        """A value that satisfies a schema, unless it has constraints that this generator ignores."""
        schema, field = self.resolve(schema), normalized(field)
        kind = schema.get("type")
        if field in WAITS:
            return WAITS[field]
        if schema.get("properties", {}).keys() >= {"id", "on_fail"}:
            return self.step()
        if "properties" in schema:
            return self.fields_of(schema)
        if options := schema.get("anyOf") or schema.get("oneOf"):
            return self.value(self.pick(*(one for one in options if one.get("type") != "null")), field, in_body)
        if "enum" in schema:
            return self.pick(*schema["enum"])
        if kind == "array":
            count = max(schema.get("minItems", 0), self.rng.randint(1, 2))
            return [self.value(schema.get("items", {}), field, in_body) for _ in range(count)]
        if schema.get("format") == "uuid":
            known = self.ids["nodes" if field in ("to", "from") else self.pick("nodes", "events")]
            return self.pick(*known) if self.chance(0.5) else str(uuid.UUID(int=self.rng.getrandbits(128), version=4))
        if field in self.fields:
            return self.fields[field]()
        if kind in ("integer", "number"):
            return min(max(schema.get("minimum", 1), 1), schema.get("maximum", 1 << 53))
        if kind == "boolean":
            return self.chance(0.5)
        if kind == "object":
            return {} if schema.get("additionalProperties") is False else {"text": self.text()}
        return self.text() if in_body else self.name()

    def is_set(self, field: str, is_required: bool) -> bool:
        field = normalized(field)
        if is_required or field in (*WAITS, "token"):
            return True
        # Fields without a generator carry the markers, so they are set more often.
        return field not in OMITTED and self.chance(self.optional * (1 if field in self.fields else 2))

    def fields_of(self, schema: dict) -> dict:
        properties, required = schema["properties"], set(schema.get("required", ()))
        if "entryPoint" in properties:
            return {"name": self.workflow(), "steps": [{"id": "s", "agent": self.agent(), "input": self.text()}]}
        if properties.keys() >= {"cron", "every_ms"}:
            # A schedule needs exactly one of the two.
            return {"workflow": self.workflow(), "cron": "0 0 1 1 *", "input": self.text()}
        if properties.keys() >= {"entries", "collect"}:
            # The fields of an entry depend on its kind, and a request with entries cannot wait.
            entry = {"name": self.name(), "kind": "step", "status": "completed", "value": self.text()}
            return {"agent_id": self.actor(), "token": FIRST_TOKEN, "entries": [entry]}
        if properties.keys() >= WORKFLOW_FORMS:
            # A workflow is given in one form only. An execution may name a stored one instead.
            form = self.pick("steps", "steps", "agents", *properties.keys() & {"workflow"})
            properties = {field: one for field, one in properties.items()
                          if field == form or field not in WORKFLOW_FORMS | {"workflow"}}
            required |= {form} if form == "workflow" else {form, "name"}
        return {field: self.value(one, field) for field, one in properties.items()
                if self.is_set(field, field in required)}

    def path_value(self, resource: str, parameter: str) -> str:
        """The value of a path parameter. `resource` is the segment before it."""
        if resource in ("agents", "accounts", "mailbox"):
            return self.pick(self.actor(), self.agent())
        if resource in ("budgets", "model-limits"):
            return self.pick("agent", "workflow" if resource == "budgets" else "model")
        if resource == "{scope}" and parameter == "name":
            return self.pick(self.agent(), self.name())
        if resource == "tasks":
            return self.task()
        if resource == "executions":
            return self.pick(*self.names.workflows, *self.ids[resource])
        if resource in ("workflows", "schedules"):
            return self.workflow()
        if resource == "blobs":
            # An upload without a body stores this blob.
            return "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"
        if resource == "steps":
            return "ask"
        if known := self.ids.get("nodes" if resource == "edges" else resource):
            return self.pick(*known)
        return self.agent() if "agent" in parameter else self.fields.get(normalized(parameter), self.name)()

    def request(self, method: str, route: str) -> Request:
        operation = self.openapi["paths"][route][method.lower()]
        segments = route.split("/")
        path = [quote(self.path_value(before, segment[1:-1]), safe=":") if segment.startswith("{") else segment
                for before, segment in zip([""] + segments, segments)]
        parameters = [one for one in map(self.resolve, operation.get("parameters", [])) if one["in"] == "query"]
        query = {one["name"]: self.value(one["schema"], one["name"], in_body=False) for one in parameters
                 if self.is_set(one["name"], one.get("required", False))}
        query = {name: ",".join(value) if isinstance(value, list) else str(value).lower() if isinstance(value, bool)
                 else value for name, value in query.items()}
        content = operation.get("requestBody", {}).get("content", {}).get("application/json")
        headers = {"X-Tenant-ID": self.names.tenant, "X-User-ID": self.user()} if route.startswith("/v1") else {}
        names_agent = {"$ref": "#/components/parameters/Agent"} in operation.get("parameters", [])
        if names_agent and self.is_set("agent", False):
            headers["Hypha-Agent"] = quote(self.actor())
        body = content and self.value(content["schema"])
        if (is_model_route(operation) or route == "/api/costs/estimate") and method == "POST":
            body = self.prompt(self.name())
            if "multipart/form-data" in operation["requestBody"]["content"]:
                body = form(body)
        if route.startswith("/compat/cloudevents") and method == "POST":
            attributes = {"specversion": "1.0", "id": self.rng.getrandbits(64), "source": self.actor(), "type": PROBE, "topic": self.topic()}
            headers, body = {f"ce-{name}": quote(str(value)) for name, value in attributes.items()}, self.text()
        if route.endswith("/fork"):
            # Elsewhere `from` names an agent.
            body["from"] = self.pick("work", "ask")
        return Request(method, "/".join(path), body, query, headers)


def is_model_route(operation: dict) -> bool:
    return operation["tags"] == ["Models"]


def form(fields: dict[str, str]) -> bytes:
    parts = [f'{FORM_DELIMITER}\r\nContent-Disposition: form-data; name="{name}"\r\n\r\n{value}\r\n' for name, value in fields.items()]
    return "".join([*parts, f"{FORM_DELIMITER}--\r\n"]).encode()


def normalized(field: str) -> str:
    """Soorma's camelCase fields and Hypha's snake_case fields share their generators."""
    return field.replace("_", "").lower()
