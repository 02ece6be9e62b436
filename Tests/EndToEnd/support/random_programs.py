"""Generates the programs that programs/interpreter.py runs, and judges their results and logs without the SDK or a node.

A program is a list of phases, and a phase is a block: a list of statements. Each statement turns a value into the next one,
so the result depends on every outcome and on its place. A statement's `label` is unique. Its `name` is the name of its
operation, and there are only two, so that concurrent branches share them.
"""

import collections
import hashlib
import itertools
import json
import random
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

#: The statements that a plain function can run too.
SIMPLE = ["step", "step", "plain_step", "call", "sleep"]
LEAVES = [*SIMPLE, "failing", "patch", "receive", "wait_for", "timeout"]
COMPOUND = ["gather", "tasks", "race", "race", "threads", "saga", "nested", "child"]
#: Limits the size of a program, and so the number of its possible results.
COMPOUNDS_PER_PHASE = 3


def generate(generator: random.Random, id: str, phases: int, versions: int) -> list[list[dict]]:
    numbers = itertools.count()

    def statement(kind: str, budget: Iterator[bool]) -> dict:
        width = generator.randint(2, 3) if kind in ("gather", "tasks", "race", "threads") else int(kind in COMPOUND)
        return {
            "kind": kind,
            "label": f"{id}-{next(numbers)}",
            "name": generator.choice("ab"),
            "since_version": generator.randint(1, versions),
            "blocks": [block(SIMPLE if kind in ("threads", "child") else LEAVES + COMPOUND, budget) for _ in range(width)],
        }

    def block(choices: list[str], budget: Iterator[bool]) -> list[dict]:
        kinds = generator.choices(choices, k=generator.randint(1, 2))
        return [statement(kind if kind in LEAVES or next(budget, False) else "step", budget) for kind in kinds]

    def phase() -> list[dict]:
        budget = itertools.repeat(True, COMPOUNDS_PER_PHASE)
        statements = block(LEAVES + COMPOUND, budget)
        statements.insert(generator.randint(0, len(statements)), statement("held_step", budget))
        return statements

    return [phase() for _ in range(phases)]


def walk(block: list[dict]) -> Iterator[dict]:
    for statement in block:
        yield statement
        for inner in statement["blocks"]:
            yield from walk(inner)


def mix(*values) -> str:
    return hashlib.sha256(json.dumps(values).encode()).hexdigest()[:12]


def possible_results(block: list[dict], value: str) -> set[str]:
    """All results of runs without faults. Steps take random times, so any block of a race may win."""
    values = {value}
    for statement in block:
        values = {after for before in values for after in _possible_outcomes(statement, before)}
    return values


def _possible_outcomes(statement: dict, value: str) -> set[str]:
    inner = [possible_results(block, value) for block in statement["blocks"]]
    match statement["kind"]:
        case "gather" | "tasks" | "threads":
            return {mix(*results) for results in itertools.product(*inner)}
        case "race":
            return {mix(index, result) for index, results in enumerate(inner) for result in results}
        case "saga" | "nested" | "child":
            return inner[0]
        case "sleep" | "patch":
            return {value}
        case _:
            return {mix(statement["label"], value)}


class Line(NamedTuple):
    """A line of the log that all workers append to. The order of the lines is therefore that of real time.

    | event | logged by | detail |
    |---|---|---|
    | `entered` | the workflow, at the start of each run or replay | the version |
    | `began` | the body of a step | its idempotency key and its argument |
    | `held`, `ended` | the body of a step, when it waits for the next fault, and at its end | |
    | `returned` | the caller of an operation, which continues only once the outcome is recorded | the outcome |
    """

    pid: int
    event: str
    label: str
    detail: str


def read_log(path: Path, offset: int = 0) -> list[Line]:
    with path.open("rb") as log:
        log.seek(offset)
        return [Line(*json.loads(line)) for line in log.read().split(b"\n")[:-1]]


def violations(log: list[Line]) -> Iterator[str]:
    details: dict[str, dict[str, str]] = {"began": {}, "returned": {}}
    labels_by_key: dict[str, str] = {}
    for pid, event, label, detail in log:
        if event in details and details[event].setdefault(label, detail) != detail:
            yield f"{label} {event} with {details[event][label]}, and then with {detail}"
        if event == "began":
            if label in details["returned"]:
                yield f"{label} was recorded, and began again in process {pid}"
            if (other := labels_by_key.setdefault(detail.rpartition(" ")[0], label)) != label:
                yield f"{label} has the idempotency key of {other}"
    for label in details["returned"]:
        if label.endswith("-reserve") and label.replace("-reserve", "-release") not in details["returned"]:
            yield f"{label} was never released"


def repetitions(log: list[Line], event: str) -> int:
    counts = collections.Counter(line.label for line in log if line.event == event)
    return counts.total() - len(counts)
