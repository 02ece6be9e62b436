"""One round of the test: a restricted caller and three invalid ones attempt every operation."""

import random
import time

from .client import Client
from .grants import Grants, Place
from .inputs import Inputs, draw_grants
from .invariants import Findings
from .markers import Attempt, Caller, Markers, Names
from .operations import Operation
from .operator import Operator, Planter

STYLES = ("agent", "custom", "reader", "custom")
# The probability that an invalid caller repeats an operation. Operations on /ws are always repeated.
INVALID_SHARE = 0.2
# The time for responses and events that are in flight when the last operation returns.
SETTLE_SECONDS = 0.1


class Run:
    """The state that lasts for all rounds of one test."""

    def __init__(self, seed: str):
        self.seed, self.markers = seed, Markers()
        self.findings = Findings(self.markers)
        self.rounds = self.steps = 0
        # The names of the operations that were attempted with a well-formed request.
        self.exercised: set[str] = set()


class Round:
    """A round has one valid caller, and only its own secrets count.

    With two valid callers, one could legitimately copy a secret to a place that the other may read.
    """

    def __init__(self, run: Run, operator: Operator, openapi: dict, operations: list[Operation]):
        self.run, self.operator, self.operations = run, operator, operations
        self.rng, self.names = random.Random(f"{run.seed}/{run.rounds}"), Names(run.rounds)
        self.planter = Planter(operator, run.markers, self.names)
        self.client = Client(operator, run.markers, Inputs(self.rng, self.names, self.planter.ids, openapi))
        self.grants = draw_grants(self.rng, self.names, STYLES[run.rounds % len(STYLES)])
        run.markers.secrets.clear()
        run.rounds += 1

    def play(self):
        operator, findings = self.operator, self.run.findings
        try:
            self.planter.plant_documents()
            token = self.issue_token()
            restricted, invalid = Caller("restricted token", token["token"], self.grants), self.invalid_callers(token["token"])
            operator.synchronize()
            before, settings = operator.documents(self.names), operator.settings()
            for model in self.names.shared:
                findings.check_writes(operator.call("POST", "/v1/responses", {"model": model}), Place("model", model), "a response")
            self.attempt_operations(restricted, invalid)
            self.plant_events()
            findings.check_documents(before, operator.documents(self.names), self.grants)
            findings.check_settings(settings, operator.settings(), self.grants)

            operator.call("DELETE", f"/api/access/tokens/{token['id']}")
            operator.synchronize()
            revoked = Caller("revoked token", token["token"], Grants())
            self.client.begin(Attempt(revoked, "WebSocket and NATS", "publish on open connections"))
            self.client.publish_on_open_connections()
            self.planter.after_revocation = True
            self.plant_events()
        finally:
            self.client.finish()
            findings.check_reads(self.client.attempts)
        # The caller of a later round could claim an open task, and publish its input with its own grants.
        operator.cancel_tasks()
        for event in operator.new_events():
            findings.check_event(event, self.names)
        for message in operator.new_transient_messages():
            findings.check_transient_message(message)
        while operator.model_calls:
            model, body = operator.model_calls.pop()
            findings.check_writes(body, Place("model", model), "a prompt")
        # A budget or a limit for the cluster would refuse the calls of later rounds.
        for path in operator.settings():
            operator.call("DELETE", path)
        findings.planted_origins |= {secret.origin for secret in self.run.markers.secrets.values()}
        for name in (*self.names.workflows, self.names.own_workflow):
            operator.request("DELETE", f"/api/schedules/{name}")

    def issue_token(self) -> dict:
        """Puts the caller's grants into the token itself, or into a role of its own."""
        roles, grants = self.grants.roles, self.grants.own
        if self.rng.random() < 0.5:
            self.operator.call("PUT", f"/api/access/roles/{self.names.me}", {"grants": grants})
            roles, grants = [*roles, self.names.me], []
        body = {"subject": self.names.me, "roles": roles, "grants": grants}
        return self.operator.call("POST", "/api/access/tokens", body)

    def invalid_callers(self, valid_token: str) -> list[Caller]:
        """The forged token has the id of the valid one. The revoked token had the role `operator`."""
        revoked = self.operator.call("POST", "/api/access/tokens", {"subject": "former", "roles": ["operator"]})
        self.operator.call("DELETE", f"/api/access/tokens/{revoked['id']}")
        # A character of the secret, which precedes the fingerprint of the cluster's authority.
        at = valid_token.rindex(".") - 8
        false_token = valid_token[:at] + ("1" if valid_token[at] == "0" else "0") + valid_token[at + 1:]
        return [Caller("no token", None, Grants()), Caller("forged token", false_token, Grants()),
                Caller("revoked token", revoked["token"], Grants())]

    def attempt_operations(self, restricted: Caller, invalid: list[Caller]):
        def position(operation: Operation) -> float:
            """A schedule needs time to fire. Deletions come last, so that other operations find the planted data."""
            return self.rng.random() - operation.name.startswith("schedule") + operation.name.startswith("DELETE")

        order = sorted(self.operations, key=position)
        for number, operation in enumerate(order):
            if self.attempt(operation, restricted) is not False:
                self.run.exercised.add(operation.name)
            if operation.protocol == "WebSocket" or self.rng.random() < INVALID_SHARE:
                self.attempt(operation, self.rng.choice(invalid))
            if number % 20 == 0:
                self.operator.drain()
            if number == len(order) // 2:
                self.plant_events()

    def attempt(self, operation: Operation, caller: Caller):
        self.run.steps += 1
        self.client.begin(Attempt(caller, operation.protocol, operation.name))
        return operation.perform(self.client, self.client.draw)

    def plant_events(self):
        self.planter.plant_events()
        self.operator.synchronize()
        time.sleep(SETTLE_SECONDS)
        self.client.drain()
