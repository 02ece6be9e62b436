"""Builds SEMP events, bus events and direct messages."""

import uuid


def event(kind="proposal", scope=None, payload=None, **more) -> dict:
    """An event in a scope of its own, so that tests on a shared cluster do not see each other."""
    scope = scope or f"test.{uuid.uuid4()}"
    payload = {"action": "build"} if payload is None else payload
    return {"type": kind, "scope": scope, "trace_id": f"trace-{uuid.uuid4()}", "agent_id": "ada", "payload": payload,
            **more}


def topic() -> str:
    """A topic of its own, so that tests on a shared cluster do not see each other."""
    return f"t.{uuid.uuid4()}"


def bus(on: str, kind: str = "note", source: str = "ada", **more) -> dict:
    return {"topic": on, "type": kind, "source": source, "data": {"n": 1}, **more}


def ids(events) -> list[str]:
    return [e["id"] for e in events]


def message(sender: str, receiver: str, content="hi", **more) -> dict:
    return {"sender": sender, "receiver": receiver, "message_type": "notification", "content": content, **more}
