"""A scripted model for the agent loops of frameworks. `python -m support.swarm_model PORT` serves it.

With Hypha's MCP tools, it chooses an approach, reports the outcome and tells a chat. Each call depends on the results of the earlier
ones, so the script works only if the framework passes them on. Without tools, it converts a date.
"""

import json
import re
import sys
import threading

from support.provider import Provider, Reply, Request, chat, text_of

APPROACHES = ["regex", "parser"]


def conversation():
    """Yields the calls of tools, receives their results, and returns the final response.

    Microsoft Agent Framework passes on the structured content of a result, and the others its text.
    """
    assert "lab" in (yield "chat_join", {"chat": "lab", "create": True})
    approach = re.search("|".join(APPROACHES), (yield "signal_choose", {"scope": "dates", "patterns": APPROACHES}))[0]
    worked = approach == "parser"
    assert re.search("reward|penalty", (yield "signal_report", {"scope": "dates", "pattern": approach, "outcome": int(worked)}))
    while not re.search('You have the turn|"granted": true', result := (yield "chat_take_turn", {"chat": "lab"})):
        assert re.search('Not your turn yet|"granted": false', result)
    earlier = (yield "chat_read", {"chat": "lab", "last": 20}).count("I tried")
    report = f"I tried {approach}: {worked}. Reports before mine: {earlier}."
    assert re.search('Sent|"id"', (yield "chat_say", {"chat": "lab", "content": report}))
    assert re.search('You have passed|"granted": false', (yield "chat_pass_turn", {"chat": "lab"}))
    return f"I have reported on {approach}."


def respond(request: Request):
    body = request.body
    if not body.get("tools"):
        is_terse = "nothing else" in json.dumps(body["messages"])
        return chat(body, Reply(body["model"], "2027-03-05" if is_terse else "That is the fifth of March."))
    results = [text_of(message["content"]) for message in body["messages"] if message["role"] == "tool"]
    script = conversation()
    try:
        for result in [None, *results]:
            tool, arguments = script.send(result)
    except StopIteration as end:
        return chat(body, Reply(body["model"], end.value))
    except (AssertionError, TypeError):
        return 400, {"error": {"message": f"unexpected result of a tool: {results[-1]}"}}, {}
    # CrewAI puts the server's name before that of a tool.
    [name] = [offered["function"]["name"] for offered in body["tools"] if offered["function"]["name"].endswith(tool)]
    return chat(body, Reply(body["model"], json.dumps(arguments), name, f"call_{len(results)}"))


if __name__ == "__main__":
    Provider(default=respond, port=int(sys.argv[1]))
    print("ready", flush=True)
    threading.Event().wait()
