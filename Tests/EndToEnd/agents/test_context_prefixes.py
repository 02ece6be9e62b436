"""Listing and deleting shared context by prefix (docs/reference/shared-state.md)."""

import uuid

from support.history import eventually
from support.world import call


def test_a_conversation_is_read_backwards_and_deleted_over_several_turns(three):
    namespace = uuid.uuid4().hex
    path, turns = f"/api/context/{namespace}", [f"turn/{number:04}" for number in range(600)]

    def keys(node, query: str = "") -> list[str]:
        return [entry["key"] for page in node.pages(f"{path}?limit=250{query}") for entry in page]

    writes = [{"context": {"namespace": namespace, "key": key, "value": 1}} for key in [*turns, "user"]]
    call(three[0], "POST", "/api/batch", {"writes": writes})
    eventually(lambda: keys(three[1], "&prefix=turn/&order=desc"), turns[::-1], "the second node has all turns")
    assert [entry["key"] for entry in call(three[1], "GET", f"{path}?prefix=turn/&order=desc&limit=1")] == turns[-1:]
    assert call(three[1], "DELETE", f"{path}?prefix=turn/&ack=mem:3") == {"deleted": len(turns)}
    assert [keys(node) for node in three] == [["user"]] * 3
    assert [call(three[2], "DELETE", path)["deleted"] for _ in range(2)] == [1, 0]
    assert namespace not in [entry["namespace"] for page in three[2].pages("/api/context") for entry in page]
