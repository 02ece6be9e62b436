"""Edits the numbers in the export of `Source` (durability/test_export.py), and uses the imported state."""

import itertools
import json
import re

from support.world import call, respond

NUMBER = re.compile(r'(?:^|"(\w+)":"?)(-?\d[\d.]*(?:e-?\d+)?)(?="?(?:[,}]|$))')
# By kind of field: the numbers that an export leaves out while they have their defaults.
DEFAULTS = {"terms": ("depth", "timeout_ms"), "end": ("round",), "claim": ("round", "until")}
PATHS = ["/api/executions", "/api/executions/small/trace", "/api/tasks", "/api/workflows/inner", "/api/chats",
         "/api/chats/team/speaker", "/metrics"]


def edits(line: dict, number: str) -> dict:
    """Copies of a line with one changed number each, by the number's place."""
    found = {}

    def change(holder: dict, key: str, place: tuple, value):
        old, holder[key] = holder[key], value
        found[place] = json.loads(json.dumps(line))
        holder[key] = old

    texts = [(field, "text", document["name"].split("/")[0] + "/" + field["name"].split("/")[0])
             for document in line["documents"] for field in document["fields"] if "text" in field]
    for holder, key, name in texts:
        text = holder[key]
        for match in NUMBER.finditer(text):
            change(holder, key, (name, match[1]), text[:match.start(2)] + number + text[match.end(2):])
        for added in DEFAULTS.get(name.removeprefix("execution/"), ()):
            if f'"{added}"' not in text:
                change(holder, key, (name, added), f'{text[:-1]},"{added}":{number}}}')
        if name.startswith(("task/", "execution/")):
            change(holder, "written_at", (name, "written_at"), json.loads(number))
    return found


def lines_of(text: str, with_work: bool) -> list[dict]:
    lines = itertools.takewhile(lambda line: line["kind"] != "tenant", map(json.loads, text.splitlines()))
    return [line for line in lines if line["kind"] == "item" and (with_work or not line["name"].startswith(("task/", "execution/")))]


def import_line(node, line: dict) -> dict:
    fields = {key: value for key, value in line.items() if key not in ("kind", "name")}
    return call(node, "POST", "/api/imports", {"format": 1, "kind": line["kind"], "lines": [fields]})["results"][0]


def use_work(node):
    for action in "cancel", "retry":
        yield respond(node, "POST", f"/api/executions/small/{action}", {})
    yield respond(node, "DELETE", "/api/tasks?id=paid")
