"""Requests that the tests of hostile input and of work limits share."""

import json


def bus(data=None, topic="jobs.x", **fields) -> dict:
    return {"topic": topic, "type": "t", "source": "ada", "data": data, **fields}


def put(node, path: str, body, expected=(200, 201)):
    reply = node.request("PUT", path, json=body)
    assert reply.status_code in expected, reply.text[:300]
    return reply


def receive(client, wanted: str) -> dict:
    """The next message of this type on `/ws`. An error that is not wanted fails the test."""
    while (message := json.loads(client.recv(30)))["type"] != wanted:
        assert message["type"] != "error", message
    return message
