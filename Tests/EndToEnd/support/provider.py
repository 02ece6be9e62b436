"""A model provider for tests. It speaks Chat Completions, Responses and Messages, and misbehaves on demand.

test_llm_sdks.py checks its responses against the types of the vendors' SDKs, and runs the same clients against llama.cpp.
"""

import json
import select
import threading
import time
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

# Words that mean nearly the same.
TOPICS = [{"car", "automobile", "tyres"}, {"kernel", "containers"}, {"tulips", "flower"}]


def embedding(text: str) -> list[float]:
    """A vector whose directions are topics; words without one point somewhere of their own."""
    vector = [0.0] * 64
    for word in text.lower().split():
        topic = next((number for number, words in enumerate(TOPICS) if word in words), None)
        vector[sum(word.encode()) % 60 + 4 if topic is None else topic] += 0.3 if topic is None else 1.0
    return vector


def example(schema: dict):
    """A value that matches a JSON schema."""
    if "properties" in schema:
        return {name: example(field) for name, field in schema["properties"].items()}
    return {"integer": 7, "number": 7, "boolean": True, "array": [], "object": {}}.get(schema.get("type"), "Oslo")


def text_of(content) -> str:
    return content if isinstance(content, str) else "".join(part.get("text") or text_of(part.get("content", "")) for part in content)


@dataclass
class Reply:
    """The model's output in no particular dialect. It calls the first tool until it has a result, and else repeats the prompt."""

    model: str
    text: str = ""
    tool: str | None = None
    call_id: str = "call_1"

    @staticmethod
    def to(body: dict, messages: list[dict], tools: list[tuple[str, dict]], schema: dict | None) -> "Reply":
        last = messages[-1]
        has_result = last.get("role") == "tool" or "output" in last or "tool_result" in json.dumps(last)
        if tools and not has_result:
            return Reply(body["model"], json.dumps(example(tools[0][1])), tools[0][0])
        return Reply(body["model"], json.dumps(example(schema)) if schema else "You said: " + text_of(last.get("content") or last.get("output") or ""))

    @property
    def pieces(self) -> list[str]:
        words = self.text.split(" ")
        return [word + " " for word in words[:-1]] + words[-1:]


def chunk(delta: dict | None, reason: str | None = None, **more) -> dict:
    choices = [] if delta is None else [{"index": 0, "delta": delta, "finish_reason": reason}]
    return {"id": "c1", "object": "chat.completion.chunk", "created": 1, "model": "m", "choices": choices, **more}


def completion(text: str = "Hi", prompt: int = 10, output: int = 5, **usage) -> dict:
    return {"id": "c1", "object": "chat.completion", "created": 1, "model": "m",
            "choices": [{"index": 0, "message": {"role": "assistant", "content": text}, "finish_reason": "stop"}],
            "usage": {"prompt_tokens": prompt, "completion_tokens": output, "total_tokens": prompt + output, **usage}}


def message(content: list[dict], reason: str | None = "end_turn", **usage) -> dict:
    return {"id": "m1", "type": "message", "role": "assistant", "model": "m", "content": content, "stop_reason": reason,
            "stop_sequence": None, "usage": {"input_tokens": 7, "output_tokens": 4, **usage}}


def chat(body: dict, reply: Reply | None = None):
    tools = [(tool["function"]["name"], tool["function"].get("parameters", {})) for tool in body.get("tools") or []]
    reply = reply or Reply.to(body, body["messages"], tools, (body.get("response_format") or {}).get("json_schema", {}).get("schema"))
    call, reason = {"id": reply.call_id, "type": "function"}, "tool_calls" if reply.tool else "stop"
    whole = completion(reply.text)
    if not body.get("stream"):
        if reply.tool:
            calls = [call | {"function": {"name": reply.tool, "arguments": reply.text}}]
            whole["choices"][0] |= {"finish_reason": reason, "message": {"role": "assistant", "content": None, "tool_calls": calls}}
        return whole
    deltas = [{"role": "assistant", "content": ""}] + [{"content": piece} for piece in reply.pieces]
    if reply.tool:
        deltas[1:] = [{"tool_calls": [call | {"index": 0, "function": {"name": reply.tool, "arguments": ""}}]}]
        deltas += [{"tool_calls": [{"index": 0, "function": {"arguments": piece}}]} for piece in reply.pieces]
    usage = [chunk(None, usage=whole["usage"])] if body.get("stream_options", {}).get("include_usage") else []
    return [*map(chunk, deltas), chunk({}, reason), *usage, "[DONE]"]


def messages(body: dict):
    tools = [(tool["name"], tool["input_schema"]) for tool in body.get("tools") or []]
    reply = Reply.to(body, body["messages"], tools, body.get("output_config", {}).get("format", {}).get("schema"))
    call, reason = {"type": "tool_use", "id": "toolu_1", "name": reply.tool}, "tool_use" if reply.tool else "end_turn"
    is_thinking = body.get("thinking", {}).get("type") in ("adaptive", "enabled")
    thoughts = [{"type": "thinking", "thinking": "Let me see.", "signature": "c2lnbmVk"}] * is_thinking
    if not body.get("stream"):
        return message([*thoughts, call | {"input": json.loads(reply.text)} if reply.tool else {"type": "text", "text": reply.text}], reason)
    blocks = [({"type": "thinking", "thinking": "", "signature": ""},
               [{"type": "thinking_delta", "thinking": "Let me see."}, {"type": "signature_delta", "signature": "c2lnbmVk"}])] * is_thinking
    if reply.tool:
        blocks.append((call | {"input": {}}, [{"type": "input_json_delta", "partial_json": piece} for piece in ["", *reply.pieces]]))
    else:
        blocks.append(({"type": "text", "text": ""}, [{"type": "text_delta", "text": piece} for piece in reply.pieces]))
    events = [{"type": "message_start", "message": message([], None, output_tokens=1)}]
    for index, (block, deltas) in enumerate(blocks):
        events += [{"type": "content_block_start", "index": index, "content_block": block},
                   *({"type": "content_block_delta", "index": index, "delta": delta} for delta in deltas),
                   {"type": "content_block_stop", "index": index}]
    return [*events, {"type": "message_delta", "delta": {"stop_reason": reason, "stop_sequence": None}, "usage": {"output_tokens": 4}},
            {"type": "message_stop"}]


def responses(body: dict, **fields):
    items = [{"content": body["input"]}] if isinstance(body["input"], str) else body["input"]
    tools = [(tool["name"], tool["parameters"]) for tool in body.get("tools") or []]
    reply = Reply.to(body, items, tools, (body.get("text") or {}).get("format", {}).get("schema"))
    part = {"type": "output_text", "text": reply.text, "annotations": []}
    item = {"id": "i1", "status": "completed"} | (
        {"type": "function_call", "call_id": reply.call_id, "name": reply.tool, "arguments": reply.text} if reply.tool
        else {"type": "message", "role": "assistant", "content": [part]})
    usage = {"input_tokens": 1_000, "output_tokens": 200, "total_tokens": 1_200,
             "input_tokens_details": {"cached_tokens": 0, "cache_write_tokens": 0}, "output_tokens_details": {"reasoning_tokens": 0}}
    whole = {"id": "resp_1", "object": "response", "created_at": 1, "model": reply.model, "status": "completed", "output": [item],
             "parallel_tool_calls": True, "tool_choice": "auto", "tools": [], "usage": usage, **fields}
    if not body.get("stream"):
        return whole
    place = {"item_id": "i1", "output_index": 0}
    if reply.tool:
        opening = item | {"arguments": ""}
        middle = [("function_call_arguments.delta", place | {"delta": piece}) for piece in reply.pieces]
    else:
        opening, place = item | {"content": []}, place | {"content_index": 0}
        middle = [("content_part.added", place | {"part": part | {"text": ""}}),
                  *(("output_text.delta", place | {"delta": piece, "logprobs": []}) for piece in reply.pieces),
                  ("output_text.done", place | {"text": reply.text, "logprobs": []}), ("content_part.done", place | {"part": part})]
    events = [("created", {"response": whole | {"status": "in_progress", "output": [], "usage": None}}),
              ("output_item.added", {"output_index": 0, "item": opening}), *middle,
              ("output_item.done", {"output_index": 0, "item": item}), ("completed", {"response": whole})]
    return [{"type": f"response.{name}", "sequence_number": number} | fields for number, (name, fields) in enumerate(events)]


@dataclass
class Request:
    path: str
    #: By lower-case name.
    headers: dict[str, str]
    #: JSON, or the bytes of another body.
    body: dict | bytes
    socket: object

    def is_closed(self, seconds: float) -> bool:
        """Waits for the caller to hang up."""
        poller = select.poll()
        poller.register(self.socket, select.POLLIN)
        return bool(poller.poll(seconds * 1_000))


class Provider:
    """`plan` has a step for each of the next requests, and `default` is the step after that.

    A step is `ok`; an error status; `hang`; `break`, for a stream that ends after its first token; a response; or a function
    that turns a `Request` into a step. A response is a value, `(status, value or bytes, headers)`, or the events of a stream:
    a value with a `type` is sent under that name, a text as data, and bytes as they are.
    """

    def __init__(self, embed=embedding, default="ok", models=("big",), tls=None, port=0, stores=False):
        self.plan, self.seen, self.default, self.models, self.embed = [], [], default, models, embed
        #: The seconds between two events.
        self.pause = 0.0
        #: The requests that have no complete response yet, and the most that there have been.
        self.active = self.peak = 0
        #: More fields for each listed model, the number of requests for the list, and a function that sees each of them.
        self.about, self.polls, self.on_poll = {}, 0, lambda _: None
        #: The responses by id, if it stores them.
        self.stored = {} if stores else None
        self.lock = threading.Lock()
        self.server = Server(("127.0.0.1", port), Handler)
        self.server.provider = self
        if tls:
            self.server.socket = tls.wrap_socket(self.server.socket, server_side=True)
        self.url = f"http{'s' if tls else ''}://127.0.0.1:{self.server.server_port}/v1"
        threading.Thread(target=self.server.serve_forever, args=(0.05,), daemon=True).start()

    def respond(self, request: Request):
        with self.lock:
            self.seen.append(request)
            step = self.plan.pop(0) if self.plan else self.default
        if callable(step):
            step = step(request)
        if isinstance(step, int):
            return step, {"error": {"message": f"planned {step}"}}, {}
        if step == "hang":
            request.is_closed(60)
            return iter([None])
        if step not in ("ok", "break"):
            return step
        path, body = request.path.partition("?")[0], request.body
        if path.endswith("/embeddings"):
            texts = body["input"] if isinstance(body["input"], list) else [body["input"]]
            return {"object": "list", "model": body["model"], "usage": {"prompt_tokens": 3, "total_tokens": 3},
                    "data": [{"object": "embedding", "index": at, "embedding": self.embed(text)} for at, text in enumerate(texts)]}
        if path.endswith("/count_tokens"):
            return 404, b"404 page not found", {}
        if path.endswith("/responses") and self.stored is not None:
            return self.store(body)
        response = {"completions": chat, "messages": messages, "responses": responses}[path.rpartition("/")[2]](body)
        return [*response[:4], None] if step == "break" else response

    def store(self, body: dict):
        previous = body.get("previous_response_id")
        if previous and previous not in self.stored:
            return 400, {"error": {"message": f"{previous} was not found", "code": "previous_response_not_found"}}, {}
        fields = {"id": f"resp_{uuid.uuid4().hex}", "previous_response_id": previous}
        self.stored[fields["id"]] = responses(body | {"stream": False}, **fields)
        return responses(body, **fields)

    def look_up(self, method: str, request: Request) -> tuple[int, dict]:
        self.seen.append(request)
        name, _, part = request.path.partition("?")[0].removeprefix("/v1/responses/").partition("/")
        if name not in (self.stored or {}):
            return 404, {"error": {"message": f"{name} was not found"}}
        if method == "DELETE":
            return 200, {"id": self.stored.pop(name)["id"], "object": "response", "deleted": True}
        return 200, {"object": "list", "data": [], "has_more": False} if part else self.stored[name]

    def count(self, change: int):
        with self.lock:
            self.active += change
            self.peak = max(self.peak, self.active)

    def stop(self):
        self.server.shutdown()
        self.server.server_close()


class Server(ThreadingHTTPServer):
    daemon_threads, request_queue_size = True, 1_024

    def handle_error(self, *_):
        """Callers hang up on purpose."""


class Handler(BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True

    def log_message(self, *_):
        pass

    def do_GET(self):
        provider, request = self.server.provider, Request(self.path, {}, b"", self.connection)
        if "/responses/" in self.path:
            return self.send_whole(*provider.look_up(self.command, request), {})
        provider.polls += 1
        provider.on_poll(request)
        self.send_whole(200, {"object": "list", "data": [{"id": name, "object": "model"} | provider.about for name in provider.models]}, {})

    do_DELETE = do_GET

    def do_POST(self):
        provider, data = self.server.provider, self.rfile.read(int(self.headers["Content-Length"]))
        headers = {name.lower(): value for name, value in self.headers.items()}
        provider.count(1)
        try:
            response = provider.respond(Request(self.path, headers, json.loads(data) if data[:1] == b"{" else data, self.connection))
        finally:
            provider.count(-1)
        if isinstance(response, (list, Iterator)):
            return self.send_events(response)
        self.send_whole(*(response if isinstance(response, tuple) else (200, response, {})))

    def send_whole(self, status: int, value, headers: dict):
        data = value if isinstance(value, bytes) else json.dumps(value).encode()
        self.send_response(status)
        for name, text in {"Content-Type": "application/json", "Content-Length": len(data), **headers}.items():
            self.send_header(name, str(text))
        self.end_headers()
        self.wfile.write(data)

    def send_events(self, events):
        """`None` ends the connection."""
        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream")
        self.send_header("Transfer-Encoding", "chunked")
        self.end_headers()
        for event in events:
            if event is None:
                self.close_connection = True
                return
            if not isinstance(event, bytes):
                name = f"event: {event['type']}\n" if isinstance(event, dict) and "type" in event else ""
                event = f"{name}data: {event if isinstance(event, str) else json.dumps(event)}\n\n".encode()
            self.wfile.write(b"%x\r\n%s\r\n" % (len(event), event))
            time.sleep(self.server.provider.pause)
        self.wfile.write(b"0\r\n\r\n")
