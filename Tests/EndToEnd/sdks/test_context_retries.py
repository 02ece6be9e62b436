"""The repetition of a context write does not undo a later one (docs/reference/shared-state.md)."""

import pytest
from hypha_cluster import Client

from support.world import call

PATH = "/api/context/retries"


@pytest.mark.parametrize("method, query, body", [
    ("PUT", "", {"value": "first", "write_id": "a"}), ("PATCH", "", {"value": "first", "write_id": "a"}), ("DELETE", "&write_id=a", None),
])
def test_a_repetition_at_another_node_keeps_the_later_value(three, method, query, body):
    path = f"{PATH}/{method}?ack=mem:3"
    call(three[0], "PUT", path, {"value": "old"})
    assert three[0].request(method, path + query, json=body).ok
    call(three[1], "PUT", path, {"value": "later"})
    assert three[2].request(method, path + query, json=body).ok
    assert call(three[2], "GET", f"{PATH}/{method}")["value"] == "later"


def test_each_call_of_the_sdk_is_a_new_write(one):
    with Client(one.url) as client:
        for value in "a", "b", "a":
            assert client.set_context("key", value, namespace="retries").value == value
            client.delete_context("key", namespace="retries")
            assert client.get_context("key", namespace="retries") is None
