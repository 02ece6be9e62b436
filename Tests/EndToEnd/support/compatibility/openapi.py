"""Finds the changes between two OpenAPI documents that can break a client of the earlier one.

Every earlier request must still be valid, and every new response must be valid by the earlier schema, apart from the additions that
docs/reference/compatibility.md allows. The comparison is conservative: it also reports a keyword that it cannot order, such as most changes of a `pattern`.
"""

import enum
import math
import re
from collections.abc import Iterator

# Clients reject other values of these fields. Any other enumeration in a response may grow.
CLOSED = {"Task.status", "Execution.status", "ExecutionStep.status", "TaskStep.status", "JournalEntry.status", "JournalEntry.kind",
          "Manifest.online_status", "Profile.online_status", "Approval.kind", "Schedule.overlap", "Schedule.missed"}
LOWER, UPPER = {"minimum", "minLength", "minItems"}, {"maximum", "maxLength", "maxItems"}
NESTED = {"items", "additionalProperties", "propertyNames"}
KNOWN = {"description", "type", "enum", "properties", "required"} | LOWER | UPPER | NESTED


class Direction(enum.Enum):
    REQUEST = enum.auto()
    RESPONSE = enum.auto()


def resolve(document: dict, value: dict) -> dict:
    if "$ref" not in value:
        return value
    *_, section, name = value["$ref"].split("/")
    return document["components"][section][name]


def alternatives(schema: dict) -> list[dict]:
    rest = {key: value for key, value in schema.items() if key != "anyOf"}
    if "anyOf" in schema:
        return [rest | one for choice in schema["anyOf"] for one in alternatives(choice)]
    return [rest | {"type": one} for one in schema["type"]] if isinstance(schema.get("type"), list) else [schema]


def has_more_words(wide: str, narrow: str) -> bool:
    """Whether two patterns differ only in groups such as `(read|write)`, where the first has all words of the second."""
    parts = [re.split(r"\((\w+(?:\|\w+)+)\)", pattern) for pattern in (wide, narrow)]
    return parts[0][::2] == parts[1][::2] and all(
        set(more.split("|")) >= set(fewer.split("|")) for more, fewer in zip(parts[0][1::2], parts[1][1::2]))


class Comparison:
    def __init__(self, old: dict, new: dict):
        self.old, self.new, self.compared = old, new, {}

    def operation(self, old: dict, new: dict, at: str) -> Iterator[str]:
        if old.get("operationId") != new.get("operationId"):
            yield f"{at}: the operationId has changed"
        before, after = self.inputs(self.old, old), self.inputs(self.new, new)
        for name, one in after.items():
            if one.get("required") and not before.get(name, {}).get("required"):
                yield f"{at} {name}: is now required"
        yield from self.parts(before, after, Direction.REQUEST, at)
        # An error may disappear, or a new one appear.
        for status in sorted(old["responses"].keys() ^ new["responses"].keys()):
            if status < "400":
                yield f"{at}: the status {status} was added or removed"
        kept = {status: one for status, one in old["responses"].items() if status in new["responses"]}
        yield from self.parts(kept, new["responses"], Direction.RESPONSE, at)

    @staticmethod
    def inputs(document: dict, operation: dict) -> dict:
        parameters = [resolve(document, one) for one in operation.get("parameters", [])]
        return {f"{one['in']} {one['name']}": one for one in parameters} | ({"body": operation["requestBody"]} if "requestBody" in operation else {})

    def parts(self, old: dict, new: dict, direction: Direction, at: str) -> Iterator[str]:
        """Compares parameters, bodies, responses, media types or headers by name."""
        for name in old:
            if name not in new:
                yield f"{at} {name}: was removed"
                continue
            before, after = resolve(self.old, old[name]), resolve(self.new, new[name])
            if before.get("explode") != after.get("explode"):
                yield f"{at} {name}: explode has changed"
            yield from self.schema(before.get("schema", {}), after.get("schema", {}), direction, f"{at} {name}")
            for key in "content", "headers":
                yield from self.parts(before.get(key, {}), after.get(key, {}), direction, f"{at} {name}")

    def schema(self, old: dict | bool, new: dict | bool, direction: Direction, at: str) -> list[str]:
        if old is False or new is False:
            return [f"{at}: is now refused"] if direction is Direction.REQUEST and old is not False else []
        old, new = ({} if one is True else one for one in (old, new))
        if "$ref" in old:
            key = (old["$ref"], new.get("$ref") or repr(new), direction)
            if key not in self.compared:
                # A recursive schema finds this empty result.
                self.compared[key] = []
                self.compared[key] = self.schema(resolve(self.old, old), new, direction, old["$ref"].rpartition("/")[2])
            return self.compared[key]
        new = resolve(self.new, new)
        before, after = alternatives(old), alternatives(new)
        if (before, after) == ([old], [new]):
            return list(self.keywords(old, new, direction, at))
        # Each form that the sender may use needs one that the receiver accepts.
        rows = [[self.schema(one, other, direction, at) for other in after] for one in before]
        return [line for row in (rows if direction is Direction.REQUEST else zip(*rows))
                for line in min(row, key=lambda found: (any(": the type" in one for one in found), len(found)))]

    def keywords(self, old: dict, new: dict, direction: Direction, at: str) -> Iterator[str]:
        is_request = direction is Direction.REQUEST
        sent, accepted = (old, new) if is_request else (new, old)
        if accepted.get("type") not in (None, sent.get("type")) and (sent.get("type"), accepted["type"]) != ("integer", "number"):
            yield f"{at}: the type was {old.get('type')}, and is {new.get('type')}"
            return
        if "enum" in new and (any(value not in new["enum"] for value in old["enum"]) if "enum" in old else is_request):
            yield f"{at}: has lost values"
        if not is_request and at in CLOSED and "enum" in old and not ("enum" in new and all(value in old["enum"] for value in new["enum"])):
            yield f"{at}: has new values"
        if is_request:
            yield from (f"{at}: {key} has risen" for key in LOWER if new.get(key, -math.inf) > old.get(key, -math.inf))
            yield from (f"{at}: {key} has fallen" for key in UPPER if new.get(key, math.inf) < old.get(key, math.inf))
        yield from (f"{at}: {key} has changed" for key in accepted.keys() - KNOWN
                    if accepted[key] != sent.get(key) and not (key == "pattern" and has_more_words(accepted[key], sent.get(key, ""))))
        for name in set(accepted.get("required", [])) - set(sent.get("required", [])):
            yield f"{at}.{name}: is now {'required' if is_request else 'optional'}"
        for name, field in old.get("properties", {}).items():
            if name in new.get("properties", {}):
                yield from self.schema(field, new["properties"][name], direction, f"{at}.{name}")
            else:
                yield f"{at}.{name}: was removed"
        for key in NESTED & (old.keys() | new.keys()):
            yield from self.schema(old.get(key, {}), new.get(key, {}), direction, f"{at} {key}")


def breaking_changes(old: dict, new: dict) -> list[str]:
    comparison, found = Comparison(old, new), set()
    for path, methods in old["paths"].items():
        for method, operation in methods.items():
            at, successor = f"{method.upper()} {path}", new["paths"].get(path, {}).get(method)
            found.update(comparison.operation(operation, successor, at) if successor else [f"{at}: was removed"])
    return sorted(found)
