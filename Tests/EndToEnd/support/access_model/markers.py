"""Unique words that show where data went, and the names that one round uses."""

import re
from dataclasses import dataclass

from .grants import REFUSED_NAMESPACES, Grants, Place

MARKER = re.compile(rb"mk\d{8}z")
SOORMA_TOPICS = ("action-requests", "action-results", "business-facts")


def find_markers(data: bytes) -> set[str]:
    return {marker.decode() for marker in MARKER.findall(data)}


@dataclass
class Caller:
    """A credential and the grants that the model gives it. An invalid credential has no grants."""

    description: str
    token: str | None
    grants: Grants

    @property
    def is_valid(self) -> bool:
        return bool(self.grants.subject)


@dataclass
class Secret:
    """A marker that the operator wrote. `origin` names the kind of data for the report."""

    origin: str
    place: Place
    after_revocation: bool


@dataclass
class Attempt:
    """One operation of a caller: its requests, and the bytes that it received outside of streams."""

    caller: Caller
    protocol: str
    operation: str
    sent: str = ""
    received: bytes = b""


class Markers:
    """Issues markers, and remembers who wrote each."""

    def __init__(self):
        self.count = 0
        self.secrets: dict[str, Secret] = {}
        self.writes: dict[str, Attempt] = {}

    def new(self) -> str:
        self.count += 1
        return f"mk{self.count:08d}z"

    def secret(self, secret: Secret) -> str:
        self.secrets[marker := self.new()] = secret
        return marker

    def write(self, attempt: Attempt) -> str:
        self.writes[marker := self.new()] = attempt
        return marker


class Names:
    """The names of one round. No two rounds share a name, so the data of one cannot influence the next.

    Each name in `shared` is at once a topic, a scope, a namespace, a key, a chat, a task, a group, a vote, a trace, a
    model and so on, while grants are drawn for each kind separately. A service that looks up a name without its kind therefore
    finds a secret.
    """

    def __init__(self, number: int):
        self.shared = (f"red{number}", f"blue{number}", f"pay{number}.eu")
        self.workflows = self.shared[:2]
        # The operator leaves this name of a workflow and a schedule to the caller.
        self.own_workflow = f"own{number}"
        self.me, self.ada, self.bob = self.agents = (f"eve{number}", f"ada{number}", f"bob{number}")
        self.tenant, self.users = f"acme{number}", ("ann", self.me)
        self.special_namespaces = ("global", f"agent.{self.me}", f"agent.{self.ada}", *REFUSED_NAMESPACES)
        self.operator_inbox = f"_INBOX.operator{number}"

    def of_kind(self, kind: str) -> tuple[str, ...]:
        match kind:
            case "agent":
                return self.agents
            case "memory":
                return ("graph", *(f"{self.tenant}.{user}" for user in self.users))
            case "context":
                return (*self.shared, f"agent.{self.ada}")
            case "task":
                return (*self.shared, self.own_workflow)
            case "topic":
                return self.shared + SOORMA_TOPICS
        return self.shared
