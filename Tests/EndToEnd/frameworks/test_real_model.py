"""Each framework's support desk against llama.cpp, through the gateway."""

import json

import pytest
import requests
from hypha_cluster import remote

from support.desks import FRAMEWORKS, TOOLS, WAIT_S, Desk, texts
from support.llama import FORCE_TOOL_CALL

pytestmark = pytest.mark.soak
ORDER = "A17"


class Relay:
    """Passes requests to llama.cpp, and its responses back unchanged.

    The model is too small to choose tools, so a request with tools is narrowed to the next one, which the model must call.
    """

    def __init__(self, url: str):
        self.url, self.replies = url, []

    def __call__(self, request):
        body, turn = request.body | {"max_tokens": 16}, len(texts(request, "tool"))
        if body.pop("tools", None) and turn < len(TOOLS):
            schema = {"type": "object", "properties": {"order": {"enum": [ORDER]}}, "required": ["order"], "additionalProperties": False}
            body |= FORCE_TOOL_CALL | {"tools": [{"type": "function", "function": {"name": TOOLS[turn], "parameters": schema}}], "max_tokens": 40}
        response = requests.post(f"{self.url}/chat/completions", json=body, timeout=WAIT_S)
        if body.get("stream"):
            chunks = [json.loads(line[5:]) for line in response.content.splitlines() if line.startswith(b"data: {")]
            self.replies.append("".join(choice["delta"].get("content") or "" for chunk in chunks for choice in chunk["choices"]))
        elif response.ok:
            self.replies.append(response.json()["choices"][0]["message"]["content"])
        return response.status_code, response.content, {"Content-Type": response.headers["Content-Type"]}


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_tools_and_a_conversation_survive_a_killed_worker(tmp_path, llama_with_tools, framework):
    relay = Relay(llama_with_tools)
    with Desk(tmp_path, framework, "gateway", relay) as desk:
        def say(text: str) -> str:
            return desk.result(desk.client.start(remote(agent="chat"), {"conversation": "quiz", "text": text}).id)

        desk.start_runner(desk.nodes)
        first = say("What is the capital of France?")
        assert "Paris" in first

        with desk.during_notify(ORDER):
            desk.kill_worker(ORDER)
        assert desk.result(ORDER) == relay.replies[-1] != ""
        assert [len(desk.effects(ORDER, tool)) for tool in TOOLS] == [1, 1, 1]
        assert [len(texts(request, "tool")) for request in desk.requests(ORDER)] == [0, 1, 2, 3]

        assert say("And of Italy?") == relay.replies[-1] != ""
        assert texts(desk.provider.seen[-1], "assistant") == [first]
        print(relay.replies)
