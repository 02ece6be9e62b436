"""An independent model of grants, written from docs/reference/access.md. It is the oracle of the test.

The model is an upper bound: a node may refuse more than the model does, for example because of a role in a chat, but it
must never allow more.
"""

import re
from dataclasses import dataclass

DATA_KINDS = ("scope", "topic", "context", "chat", "task", "group", "memory", "agent")
# The parts of `write task`.
TASK_VERBS = ("define", "start", "work")
READER = ["read cluster status", "read cluster registry", "read cluster votes", *(f"read {kind} >" for kind in DATA_KINDS)]
AGENT = [*(grant for grant in READER if grant != "read task >"), "use task >", "act agent {me}", "write cluster registry", "write cluster votes", "use model >",
         *(f"write {kind} >" for kind in DATA_KINDS)]
ROLES = {"reader": READER, "agent": AGENT}

# The system topics, or their first two segments.
REPORT_TOPICS = {"AgentLifecycle", "AgentStatusUpdates", "ChatEvents", "Messages", "hypha.tasks", "hypha.context",
                 "hypha.votes", "hypha.accounts", "hypha.cluster", "hypha.audit", "hypha.executions", "hypha.logs",
                 "hypha.model_calls"}
# Clients may publish on these system topics, and on no others.
OPEN_TOPICS = re.compile(r"hypha\.((replies|dead_letters)\..+|tasks\.[^.]+\.input)", re.DOTALL)
# Nobody may write these namespaces, because an entry would look like a setting and have no effect.
REFUSED_NAMESPACES = ("budgets", "prices")
# The lists of settings for model calls, with the part of the cluster whose grant allows changing each.
SETTINGS = {"/api/budgets": "budgets", "/api/model-limits": "budgets", "/api/prices": "prices"}
# Stands for the agents of a task that any agent may claim.
CLAIMABLE = ("*",)
# The default tenant and user of Soorma requests.
DEFAULT_TENANT, DEFAULT_USER = "00000000-0000-0000-0000-000000000000", "00000000-0000-0000-0000-000000000001"


def is_reserved(topic: str) -> bool:
    """Whether only nodes publish on a topic."""
    if topic.startswith("hypha."):
        return not OPEN_TOPICS.fullmatch(topic)
    return topic.split(".")[0] in REPORT_TOPICS | {"$HYPHA"}


@dataclass(frozen=True)
class Place:
    """The name under which data is stored.

    `kind` is a kind of grant, or one of these, whose rules combine several grants:
    - `mailbox`: direct messages to the agent `name`. `agents` are the sender and the receiver.
    - `private`: data that only the agent `name` may read and change, such as its attention queue.
    - `tenant`: the plans and sessions that the users of a Soorma tenant share.
    - `costs`: budgets, prices and limits on model calls. `name` is the part of the cluster that governs them.
    - `model`: the prompts and responses of the model `name`.
    - `definition`: the operator's workflow `name`, or its schedule.
    - `workflow`: the text of the definition of the workflow `name`.
    - `conversation`: a stored conversation of the caller `name`, or with an empty name that of any caller.
    - `operator`: data that no restricted caller may read or change.

    For a chat, `agents` are its members. For a task, they are its owners and workers, or `CLAIMABLE`.
    """

    kind: str
    name: str = ""
    agents: tuple[str, ...] = ()

    def __str__(self) -> str:
        return f"{self.kind} {self.name}".strip()


def namespace_place(namespace: str) -> Place:
    if namespace.startswith("conversations."):
        return Place("conversation")
    return Place("operator") if namespace in REFUSED_NAMESPACES else Place("context", namespace)


def owner(kind: str, name: str) -> str | None:
    """The subject to which a name is private: `agent.NAME` for namespaces, and `TENANT.NAME` for memory."""
    first, _, rest = name.partition(".")
    if kind == "context" and first == "agent" or kind == "memory" and rest != DEFAULT_USER:
        return rest or None
    return None


def matches(pattern: str, name: str) -> bool:
    """In a pattern, `*` matches one segment, and a final `>` matches one or more."""
    wanted, segments = pattern.split("."), name.split(".")
    if wanted[-1] == ">" and len(segments) >= len(wanted):
        wanted[-1:] = ["*"] * (len(segments) - len(wanted) + 1)
    return len(wanted) == len(segments) and all(one in ("*", segment) for one, segment in zip(wanted, segments))


def covers(grants: list[list[str]], verb: str, kind: str, name: str) -> bool:
    return any(grant[:2] == [verb, kind] and matches(grant[2], name) for grant in grants)


class Grants:
    """The grants of one subject: those of its built-in roles, and its own."""

    def __init__(self, subject: str = "", roles=(), grants=()):
        def parsed(texts) -> list[list[str]]:
            return [text.replace("{me}", subject).split() for text in texts]

        self.subject, self.roles, self.own = subject, list(roles), list(grants)
        self.built_in = parsed(grant for role in roles for grant in ROLES[role])
        self.allowed = [grant for grant in parsed(self.own) if grant[0] != "not"]
        self.denied = [grant[1:] for grant in parsed(self.own) if grant[0] == "not"]

    def __str__(self) -> str:
        return ", ".join([f"role {role}" for role in self.roles] + self.own) or "none"

    def denies(self, verb: str, kind: str, name: str) -> bool:
        return covers(self.denied, verb, kind, name)

    def allows(self, verb: str, kind: str, name: str) -> bool:
        # The built-in roles do not cover the private data of others, and a wildcard covers no private namespace.
        by_role = owner(kind, name) in (None, self.subject) and covers(self.built_in, verb, kind, name)
        is_private_namespace = kind == "context" and owner(kind, name)
        own = [grant for grant in self.allowed if not (is_private_namespace and grant[2][0] in "*>")]
        return (by_role or covers(own, verb, kind, name)) and not self.denies(verb, kind, name)

    def may_act(self, *agents: str) -> bool:
        """Whether the subject may act as at least one of the agents."""
        return any(self.allows("act", "agent", agent) for agent in agents)

    def may_read(self, place: Place) -> bool:
        match place.kind:
            case "mailbox":
                return self.may_act(*place.agents) or self.allows("read", "cluster", "audit")
            case "costs" if self.allows("read", "cluster", "audit") and self.allows("read", "topic", "hypha.audit"):
                # The audit log has every change of these settings.
                return True
            case "task" | "workflow" if self.takes_part(place):
                return True
            case "workflow":
                return self._allows_at("read", Place("task", place.name))
            case "conversation":
                return self.may_act(place.name)
            case "chat":
                return self.allows("read", "chat", place.name) and self.may_act(*place.agents)
            case "agent":
                return self.allows("read", "agent", place.name) or self.may_act(place.name)
        return self._allows_at("read", place)

    def takes_part(self, place: Place) -> bool:
        """Whether `use task` lets the subject read a workflow's definition, or work."""
        is_own = place.kind == "workflow" or place.agents == CLAIMABLE or self.may_act(*place.agents)
        return is_own and self.allows("use", "task", place.name) and not self.denies("read", "task", place.name)

    def may_write(self, place: Place) -> bool:
        match place.kind:
            case "mailbox":
                return self.allows("write", "agent", place.name)
            case "agent":
                return self.may_act(place.name)
            case "conversation":
                grants = self.built_in + self.allowed
                return any(verb in ("write", "start", "work") and kind == "task" for verb, kind, _ in grants)
            case "topic" if is_reserved(place.name):
                return False
            case "topic" if place.name.startswith("hypha.tasks.") and ["manage", "task", ">"] not in self.allowed:
                return False
            case "topic" | "scope" if self.allows("relay", place.kind, place.name):
                return not self.denies("write", place.kind, place.name)
        return self._allows_at("write", place)

    def may_remove(self, place: Place) -> bool:
        """Like `may_write`, except that only the receiver takes messages out of a mailbox, and only its owner deletes
        a conversation or a queue group. The operator has created all groups."""
        if place.kind == "group":
            return self.may_write(place) and self.allows("manage", "group", place.name)
        if place.kind == "conversation":
            return self.may_act(place.name)
        return self.may_act(place.name) if place.kind == "mailbox" else self.may_write(place)

    def may_stop(self, execution: dict) -> bool:
        """Whether the subject may pause or cancel an execution of the operator's workflow."""
        return execution["author"] == self.subject or self.allows("manage", "task", execution["workflow"])

    def may_use_source(self, source: str, place: Place) -> bool:
        return self.may_act(source) or self.allows("relay", place.kind, place.name)

    def _allows_at(self, verb: str, place: Place) -> bool:
        match place.kind:
            case "definition":
                return self.allows("read" if verb == "read" else "manage", "task", place.name)
            case "task":
                verbs = ("read", "work") if verb == "read" else ("write", *TASK_VERBS)
                return any(self.allows(one, "task", place.name) for one in verbs) and not self.denies(verb, "task", place.name)
            case "model":
                return self.allows("use", "model", place.name)
            case "costs" if verb == "read":
                return any([one, "task", ">"] in self.built_in + self.allowed for one in ("read", "use")) and not any(
                    grant[:2] == ["read", "task"] for grant in self.denied)
            case "costs":
                return self.allows(verb, "cluster", place.name)
            case "private":
                return self.may_act(place.name)
            case "tenant":
                return self.allows(verb, "memory", f"{place.name}.any-other-user")
        return self.allows(verb, place.kind, place.name)
