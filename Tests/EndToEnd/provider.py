"""A provider of models for tests: it answers as OpenAI or Anthropic do, and misbehaves on demand."""

import json
import threading
import time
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


class Provider:
    """`plan` says what the next requests meet: `ok`, a status, `(status, headers)`, `break` (a stream that breaks), `slow`, `hang`.
    `embed` makes the vector of a text."""

    def __init__(self, embed=embedding):
        self.plan, self.seen = [], []
        provider = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"
            disable_nagle_algorithm = True

            def log_message(self, *_):
                pass

            def do_POST(self):
                body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                provider.seen.append((self.path, dict(self.headers), body))
                step = provider.plan.pop(0) if provider.plan else "ok"
                if isinstance(step, (int, tuple)):
                    status, headers = step if isinstance(step, tuple) else (step, {})
                    return self.send_json({"error": {"message": f"planned {status}"}}, status, headers)
                if step == "slow":
                    time.sleep(0.5)
                if step == "hang":
                    time.sleep(3)
                if self.path.endswith("/messages"):
                    return self.claude(body, step)
                if self.path.endswith("/embeddings"):
                    texts = body["input"] if isinstance(body["input"], list) else [body["input"]]
                    return self.send_json({"data": [{"index": i, "embedding": embed(text)} for i, text in enumerate(texts)],
                                     "usage": {"prompt_tokens": 3, "total_tokens": 3}, "model": body["model"]})
                text = "You said: " + body["messages"][-1]["content"]
                usage = {"prompt_tokens": 10, "completion_tokens": 5, "total_tokens": 15}
                if not body.get("stream"):
                    choice = {"index": 0, "message": {"role": "assistant", "content": text}, "finish_reason": "stop"}
                    return self.send_json({"id": "c1", "object": "chat.completion", "created": 1, "model": body["model"],
                                     "choices": [choice], "usage": usage})
                def chunk(**more):
                    return {"id": "c1", "object": "chat.completion.chunk", "created": 1, "model": body["model"],
                            "choices": [], **more}
                pieces = [chunk(choices=[{"index": 0, "delta": {"content": word + " "}, "finish_reason": None}])
                          for word in text.split()]
                pieces.append(chunk(choices=[{"index": 0, "delta": {}, "finish_reason": "stop"}]))
                if body.get("stream_options", {}).get("include_usage"):
                    pieces.append(chunk(usage=usage))
                self.stream([json.dumps(piece) for piece in pieces] + ["[DONE]"], 2 if step == "break" else None)

            def claude(self, body, step):
                words = "You said: " + body["messages"][-1]["content"][0]["text"]
                if not body.get("stream"):
                    return self.send_json({"id": "m1", "type": "message", "model": body["model"], "stop_reason": "end_turn",
                                     "content": [{"type": "text", "text": words}], "usage": {"input_tokens": 7, "output_tokens": 4}})
                events = [{"type": "message_start", "message": {"id": "m1", "model": body["model"], "usage": {"input_tokens": 7, "output_tokens": 1}}},
                          {"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}}]
                events += [{"type": "content_block_delta", "index": 0, "delta": {"type": "text_delta", "text": word + " "}}
                           for word in words.split()]
                events += [{"type": "content_block_stop", "index": 0},
                           {"type": "message_delta", "delta": {"stop_reason": "end_turn"}, "usage": {"output_tokens": 4}},
                           {"type": "message_stop"}]
                self.stream([json.dumps(event) for event in events], 4 if step == "break" else None)

            def send_json(self, value, status=200, headers={}):
                text = json.dumps(value).encode()
                self.send_response(status)
                for name, content in {"Content-Type": "application/json", "Content-Length": str(len(text)), **headers}.items():
                    self.send_header(name, content)
                self.end_headers()
                self.wfile.write(text)

            def stream(self, events, breaks_after):
                self.send_response(200)
                self.send_header("Content-Type", "text/event-stream")
                self.send_header("Transfer-Encoding", "chunked")
                self.end_headers()
                for number, event in enumerate(events):
                    if number == breaks_after:
                        self.close_connection = True
                        return self.connection.close()
                    piece = f"data: {event}\n\n".encode()
                    self.wfile.write(f"{len(piece):x}\r\n".encode() + piece + b"\r\n")
                    self.wfile.flush()
                    time.sleep(provider.pause)
                self.wfile.write(b"0\r\n\r\n")

        self.pause = 0.0
        self.server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.server.daemon_threads = True
        self.url = f"http://127.0.0.1:{self.server.server_port}/v1"
        threading.Thread(target=self.server.serve_forever, daemon=True).start()

    def stop(self):
        self.server.shutdown()
        self.server.server_close()
