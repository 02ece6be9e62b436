"""A scripted provider of both of OpenAI's APIs, with and without streaming."""

import http.server
import json


class Provider(http.server.ThreadingHTTPServer):
    """A model's script lists the tool calls of each turn. After those, the model replies with the tools' results.

    A text in a script is a reply.
    """

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}/v1"
        self.scripts, self.requests = {}, []
        #: For the next requests: None, a status, or "cut" for a stream that breaks.
        self.faults = []

    def reply(self, model, items):
        start = max(index for index, it in enumerate(items) if it.get("role") == "user")
        results = [it for it in items[start:] if it.get("role") == "tool" or it.get("type", "").endswith("_output")]
        answered = {it.get("tool_call_id") or it.get("call_id") or it["id"] for it in results}
        for turn, calls in enumerate(self.scripts.get(model, ())):
            if isinstance(calls, str):
                return calls, []
            if f"{model}-{start}-{turn}-0" not in answered:
                return "", [(f"{model}-{start}-{turn}-{index}", it) for index, it in enumerate(calls)]
        return "Result: " + " | ".join(str(it.get("content", it.get("output"))) for it in results), []


def pieces(text):
    return [text[at : at + 4] for at in range(0, len(text), 4)]


def chat(request, text, calls):
    calls = [
        {"index": index, "id": id, "type": "function", "function": {"name": name, "arguments": json.dumps(arguments)}}
        for index, (id, (name, arguments)) in enumerate(calls)
    ]
    head = {"id": "r", "created": 0, "model": request["model"]}
    usage = {"usage": {"prompt_tokens": 10, "completion_tokens": 5, "total_tokens": 15}}
    end = {"index": 0, "finish_reason": "tool_calls" if calls else "stop"}
    message = {"role": "assistant", "content": text or None, "tool_calls": calls or None}
    deltas = [{"content": it} for it in pieces(text)] + [{"tool_calls": [it]} for it in calls]
    events = [head | {"choices": [{"index": 0, "delta": it}]} for it in deltas]
    events.append(head | usage | {"choices": [end | {"delta": {}}]})
    return head | usage | {"choices": [end | {"message": message}]}, events


def responses(request, text, calls):
    def item(call):
        return call if isinstance(call, dict) else {"type": "function_call", "name": call[0], "arguments": json.dumps(call[1])}

    content = [{"type": "output_text", "text": text, "annotations": []}]
    output = [{"id": id, "call_id": id, "status": "completed"} | item(it) for id, it in calls]
    output = output or [{"id": "m", "type": "message", "role": "assistant", "status": "completed", "content": content}]
    head = {"id": "r", "model": request["model"], "instructions": request.get("instructions"), "output": []}
    usage = {"input_tokens": 10, "output_tokens": 5, "total_tokens": 15}
    whole = head | {"status": "completed", "output": output, "usage": usage}
    deltas = [{"type": "response.output_text.delta", "item_id": "m", "delta": it} for it in pieces(text)]
    return whole, [{"type": "response.created", "response": head}, *deltas, {"type": "response.completed", "response": whole}]


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.requests.append(request)
        fault = self.server.faults.pop(0) if self.server.faults else None
        reply = self.server.reply(request["model"], request.get("messages") or request["input"])
        whole, events = (chat if "messages" in request else responses)(request, *reply)
        status, kind, body = 200, "application/json", json.dumps(whole)
        if isinstance(fault, int):
            status, body = fault, json.dumps({"error": {"message": "the provider has refused"}})
        elif request.get("stream"):
            kind, body = "text/event-stream", "".join(f"data: {json.dumps(it)}\n\n" for it in events[: 2 if fault else None])
        self.send_response(status)
        self.send_header("Content-Type", kind)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *_):
        pass
