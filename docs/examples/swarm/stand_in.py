"""A provider of two scripted models. The small one reads one way of writing a date, and the large one reads two."""

import contextlib
from datetime import datetime
from typing import Any

from hypha_cluster.testing import model_server

FORMATS = {"small": ["%B %d, %Y"], "large": ["%B %d, %Y", "day %j of %Y"]}


def reply(request: dict[str, Any]) -> str:
    text = request["messages"][-1]["content"].rpartition(": ")[2]
    for pattern in FORMATS[request["model"]]:
        with contextlib.suppress(ValueError):
            return datetime.strptime(text, pattern).date().isoformat()
    return "I am not sure."


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        model_server(reply, port=8099).serve_forever()
