#!/usr/bin/env python3
"""Copies the table of docs/reference/retries.md into the Python, JavaScript and Swift clients. Run it after editing that table."""

import re
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parent.parent
PAGE = ROOT / "docs/reference/retries.md"
NOTICE = "Clients/generate_retry_tables.py writes this file from docs/reference/retries.md."
WAITS = {"backoff": "backoff", "`Retry-After`": "retryAfter", "no retry": "never"}


class Rule(NamedTuple):
    may_have_run: bool
    changes_node: bool
    wait: str


def rules() -> dict[str, Rule]:
    """The rule of each error that the table names."""
    table = PAGE.read_text().partition("| error | may have run | change node | wait |\n")[2].partition("\n\n")[0]
    answers, found = {"yes": True, "no": False}, {}
    for row in table.splitlines()[1:]:
        errors, may_have_run, changes_node, wait = (cell.strip() for cell in row.strip("|").split("|"))
        for error in errors.split(", "):
            found[error.strip("`")] = Rule(answers[may_have_run], answers[changes_node], WAITS[wait])
    return found


def backoff_ms() -> tuple[int, int]:
    ((first, longest),) = re.findall(r"The backoff doubles from (\d+) ms to (\d+) ms", PAGE.read_text())
    return int(first), int(longest)


def python() -> list[str]:
    first, longest = backoff_ms()
    return [
        f'"""{NOTICE}"""',
        "",
        "#: In seconds.",
        f"FIRST_PAUSE, LONGEST_PAUSE = {first / 1000}, {longest / 1000}",
        "",
        "#: Whether the request may have run, whether to change node, and how to wait.",
        "RETRY_TABLE = {",
        *(f'    "{error}": ({ran}, {changes}, "{wait}"),' for error, (ran, changes, wait) in rules().items()),
        "}",
    ]


def fields(rule: Rule) -> str:
    return f"mayHaveRun: {str(rule.may_have_run).lower()}, changesNode: {str(rule.changes_node).lower()}"


def javascript() -> list[str]:
    first, longest = backoff_ms()
    return [
        f"// {NOTICE}",
        "",
        f"export const FIRST_PAUSE_MS = {first};",
        f"export const LONGEST_PAUSE_MS = {longest};",
        "",
        '/** @type {Record<string, { mayHaveRun: boolean, changesNode: boolean, wait: "backoff" | "retryAfter" | "never" }>} */',
        "export const RETRY_TABLE = {",
        *(f'  "{error}": {{ {fields(rule)}, wait: "{rule.wait}" }},' for error, rule in rules().items()),
        "};",
    ]


def swift() -> list[str]:
    first, longest = backoff_ms()
    return [
        f"// {NOTICE}",
        "",
        "extension RetryRule {",
        f"    static let firstPause = Duration.milliseconds({first:_})",
        f"    static let longestPause = Duration.milliseconds({longest:_})",
        "",
        "    static let table: [String: RetryRule] = [",
        *(f'        "{error}": RetryRule({fields(rule)}, wait: .{rule.wait}),' for error, rule in rules().items()),
        "    ]",
        "}",
    ]


def files() -> dict[Path, str]:
    lines = {
        "Clients/python/src/hypha_cluster/_retry_table.py": python(),
        "Clients/javascript/src/retry-table.mjs": javascript(),
        "Sources/Node/Tools/Client/Failover/RetryTable.swift": swift(),
    }
    return {ROOT / path: "\n".join(text) + "\n" for path, text in lines.items()}


if __name__ == "__main__":
    for path, text in files().items():
        path.write_text(text)
