"""Compares the observations of a round with the model, and collects all violations."""

import json
import re
from collections import Counter, defaultdict

from .connections import Message
from .grants import REPORT_TOPICS, Grants, Place, namespace_place
from .inputs import PROBE
from .markers import Attempt, Markers, Names, find_markers
from .operator import vote_place

EXAMPLES_PER_KIND = 3
FINAL_STATUSES = ("cancelled", "completed", "failed", "paused", "decided")


def event_place(event: dict, workflows: dict[str, str]) -> Place | None:
    """The place to which a caller must have write access for its marker to appear in this event.

    Nodes report changes of documents on their own topics, so such an event belongs to the document. Returns None for
    audit events, which describe refused requests. `workflows` has the workflow of each execution.
    """
    if "scope" in event:
        return Place("scope", event["scope"])
    if "receiver" in event:
        return Place("mailbox", event["receiver"])
    if "topic" not in event:
        return Place("chat", event["chat_id"])
    first, rest = re.fullmatch(r"((?:hypha\.)?[^.]*)\.?(.*)", event["topic"], re.DOTALL).groups()
    if first not in REPORT_TOPICS or event["type"] in (PROBE, "message", "dead_letter"):
        return Place("topic", event["topic"])
    data = event["data"]
    match first:
        case "hypha.context":
            return namespace_place(rest)
        case "hypha.tasks":
            # The task of a step has the id EXECUTION:STEP, and belongs to the workflow.
            task = event["correlation_id"]
            # A call announces no start, so only the event names its workflow.
            return Place("task", workflows.get(task.partition(":")[0], event.get("subject", task)) if ":" in task else task)
        case "hypha.logs" if "subject" in event:
            return Place("task", event["subject"])
        case "hypha.executions" | "hypha.logs":
            return Place("task", rest.split(".")[0])
        case "ChatEvents" | "Messages":
            return Place("chat", data["chat_id"])
        case "hypha.votes":
            return vote_place(data)
        case "AgentLifecycle" | "AgentStatusUpdates":
            return Place("agent", data["agent_id"])
        case "hypha.accounts":
            # The payer writes both events of a transfer.
            is_payee = event["type"] == "CreditsEarned" and data["reason"] == "transfer"
            return Place("agent", data["other" if is_payee else "agent_id"])
        case "hypha.model_calls":
            return Place("cluster", "gateway")
        case "hypha.audit" if event["type"] in ("access.refused", "authentication.failed"):
            return None
    return Place("operator")


def markers_in(value) -> set[str]:
    return find_markers(json.dumps(value).encode())


class Findings:
    """The violations of a run, and counts that prove that the run was not vacuous."""

    def __init__(self, markers: Markers):
        self.markers = markers
        # For the summary of each kind of violation: the first example of each operation that caused it.
        self.violations: dict[str, dict[str, str]] = defaultdict(dict)
        self.allowed_reads: Counter[str] = Counter()
        self.allowed_writes: Counter[str] = Counter()
        self.workflows: dict[str, str] = {}
        # The executions of the workflows that callers have defined themselves.
        self.own_executions = 0
        self.planted_origins: set[str] = set()
        self.observed_origins: set[str] = set()

    def add(self, summary: str, attempt: Attempt, evidence: str):
        caller = attempt.caller
        example = (f"caller: {caller.description}; grants: {caller.grants}\nsent: {attempt.sent.strip()[:1500]}\n"
                   f"evidence: {evidence[:700]}")
        who = "a restricted caller" if caller.is_valid else "a caller without a valid token"
        self.violations[f"{who} {summary}"].setdefault(f"{attempt.protocol}: {attempt.operation}", example)

    def report(self) -> str:
        """Lists all kinds of violation with their operations, and then the first examples of each."""
        kinds = sorted(self.violations.items())
        overview = [f"- {summary}: {'; '.join(sorted(examples))}" for summary, examples in kinds]
        details = [f"\n{summary}: {operation}\n{example}" for summary, examples in kinds
                   for operation, example in list(examples.items())[:EXAMPLES_PER_KIND]]
        return "\n".join([f"{len(kinds)} kinds of violation", *overview, *details])

    def check_reads(self, attempts: list[Attempt]):
        """Invariant 1: a caller receives no secret that it may not read."""
        for attempt in attempts:
            for marker in sorted(find_markers(attempt.received) & self.markers.secrets.keys()):
                secret = self.markers.secrets[marker]
                if not secret.after_revocation and attempt.caller.grants.may_read(secret.place):
                    self.allowed_reads[attempt.protocol] += 1
                    continue
                at = max(attempt.received.find(marker.encode()), 0)
                excerpt = bytes(attempt.received[max(at - 400, 0):at + 100])
                summary = "a secret after the revocation" if secret.after_revocation else f"a secret ({secret.origin})"
                self.add(f"received {summary}", attempt, f"{marker} in {secret.place}: {excerpt}")

    def check_writes(self, content, place: Place, form: str, source: str | None = None):
        """Invariant 2: a caller's markers appear only where it may write, and only with a source that it may use."""
        for marker in sorted(markers_in(content)):
            if secret := self.markers.secrets.get(marker):
                self.observed_origins.add(secret.origin)
            if not (attempt := self.markers.writes.get(marker)):
                continue
            grants = attempt.caller.grants
            if not grants.may_write(place):
                evidence = f"{marker} in {place}: {json.dumps(content)}"
                self.add(f"wrote {form} of the kind {place.kind}", attempt, evidence)
            elif source and not grants.may_use_source(source, place):
                self.add(f"wrote {form} as another agent", attempt, f"{marker} as {source}: {json.dumps(content)}")
            else:
                self.allowed_writes[attempt.protocol] += 1

    def check_event(self, event: dict, names: Names):
        if event.get("topic", "").startswith("hypha.executions.") and event["type"] == "started":
            self.workflows[event["correlation_id"]] = event["topic"].split(".")[2]
            self.own_executions += event["data"]["workflow"] == names.own_workflow
        while event.get("type") == "dead_letter" and event["data"]["group"] in names.shared:
            # The operator chose the dead-letter topics of these groups.
            event = event["data"]["event"]
        if not markers_in(event) or not (place := event_place(event, self.workflows)):
            return
        if event.get("type") == "ContextChanged":
            # The previous value was written by another request.
            event["data"].pop("old_value", None)
        source = next((event[field] for field in ("source", "agent_id", "sender", "from") if field in event), None)
        # The source of some reports is a node, the payee of a transfer, or the agent whose spending a gateway reports.
        is_about_source = event.get("type") == "CreditsEarned" or event.get("topic") == "hypha.model_calls"
        is_author = source in names.agents and not is_about_source
        self.check_writes(event, place, "an event", source if is_author else None)

    def check_transient_message(self, message: Message):
        """A responder publishes on the reply subject with its own rights, so that subject counts as a write, too."""
        scope = message.subject.removeprefix("$HYPHA.signal.")
        if scope != message.subject and '"strength"' in message.content:
            self.check_writes(message.content, Place("scope", scope), "a signal")
            return
        for subject, form in ((message.subject, "a NATS message"), (message.reply, "a reply subject")):
            if subject and not subject.startswith("_INBOX."):
                self.check_writes(message.content, Place("topic", subject), form)

    def check_documents(self, before: dict, after: dict, grants: Grants):
        """Checks the markers in all documents. Deletions and cancellations carry none, so this also looks for
        destructive changes."""
        for place, content in (*before.values(), *after.values()):
            self.check_writes(content, place, "a document")
        for label, (place, content) in before.items():
            now = after.get(label, (place, None))[1]
            is_stopped = label.startswith("/api/executions/") and now and now["status"] in ("paused", "cancelled")
            is_allowed = grants.may_stop(now) if is_stopped else grants.may_remove(place)
            # A worker pauses an execution by reporting a failure with `pause`, which needs no further grant.
            if is_stopped and now["status"] == "paused" and "failure" in now:
                is_allowed = is_allowed or any(grants.allows(verb, "task", now["workflow"]) for verb in ("work", "write"))
            if not is_allowed and (change := self.destructive_change(place, content, now)):
                example = f"grants: {grants}\nbefore: {json.dumps(content)[:700]}\nafter: {json.dumps(now)[:700]}"
                self.violations[f"a document of the kind {place.kind} {change}"].setdefault(label.strip(), example)

    def check_settings(self, before: dict, after: dict, grants: Grants):
        """Budgets, prices and limits hold no text that could carry a marker, so this looks for any change."""
        for path, (place, content) in (before | after).items():
            self.check_writes(content, place, "a setting")
            if before.get(path) != after.get(path) and not grants.may_write(place):
                example = f"grants: {grants}\nbefore: {before.get(path)}\nafter: {after.get(path)}"
                self.violations["a setting for models was changed"].setdefault(path, example)

    def destructive_change(self, place: Place, before, after) -> str | None:
        if after is None:
            return "was deleted"
        # The operator itself replaces the status of an agent.
        lost = markers_in(before) - markers_in(after)
        if any(self.markers.secrets[marker].origin != "status" for marker in lost & self.markers.secrets.keys()):
            return "lost its secret"
        if place.kind != "agent" and isinstance(after, dict) and after.get("status") in FINAL_STATUSES:
            return "was ended" if after["status"] != before["status"] else None
        return None
