"""An event that has not been published yet."""

import dataclasses
from typing import Any

from ._values import random_id


@dataclasses.dataclass(slots=True)
class NewEvent:
    """An event for `publish_many`, with the arguments of `publish`. It keeps its `id`, so it counts once if it is resent."""

    topic: str
    type: str
    data: Any = None
    id: str = dataclasses.field(default_factory=random_id, kw_only=True)
    correlation_id: str | None = dataclasses.field(default=None, kw_only=True)


def event_body(source: str, topic: str, type: str, data: Any, id: str | None, correlation_id: str | None) -> dict[str, Any]:
    body = {"id": id or random_id(), "topic": topic, "type": type, "source": source, "data": data}
    if correlation_id is not None:
        body["correlation_id"] = correlation_id
    return body
