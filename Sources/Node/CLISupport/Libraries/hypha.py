"""A client of a Hypha cluster, in one file without dependencies (Python 3.9 or newer). Every node serves it at /clients/hypha.py.

    from hypha import Hypha

    cluster = Hypha("http://127.0.0.1:5000,http://127.0.0.1:5001", agent="ada")
    cluster.publish("jobs.build", "requested", {"target": "docs"})
    for event in cluster.events("jobs.>"):
        print(event["type"], event["data"])

If a node is gone, the next one is asked, and streams go on where they were. What is sent twice for that reason counts once.

`hypha run` gives this file to the programs that it starts. For them, `BaseAgent` needs nothing else: a class with `execute`, and
`CAPABILITIES` if it has any.

    from hypha import BaseAgent

    class Summarizer(BaseAgent):
        CAPABILITIES = ["summaries"]

        def execute(self, input_data, context):
            return {"status": "success", "output": input_data["text"][:100]}

Run as a program, this file serves the class of another file: `python3 hypha.py my_agent.py`.
"""

import asyncio
import datetime
import http.client
import importlib.util
import inspect
import json
import os
import sys
import threading
import time
import types
import urllib.request
import uuid
from urllib.parse import quote, urlencode, urlsplit


class Refused(Exception):
    """A node understood the request and refused it. The text says why, and what to do."""

    def __init__(self, status, message):
        super().__init__(message)
        self.status = status


def _open(url, data, headers, timeout, method=None):
    """Sends a request. By default urllib would repeat the token at whichever host a redirect names."""
    request = urllib.request.Request(url, data, method=method)
    for name, value in headers.items():
        (request.add_unredirected_header if name == "Authorization" else request.add_header)(name, value)
    return urllib.request.urlopen(request, timeout=timeout)


class Hypha:
    """A cluster, through whichever of its nodes answers. Several threads may use one."""

    def __init__(self, nodes=None, agent=None, token=None, patience_s=60):
        nodes = nodes or os.environ.get("HYPHA_NODES") or "http://127.0.0.1:5000"
        nodes = nodes.split(",") if isinstance(nodes, str) else nodes
        self.nodes = [node if "://" in node else f"http://{node}" for node in nodes]
        self.agent = agent or os.environ.get("HYPHA_AGENT")
        self.token = token or os.environ.get("HYPHA_TOKEN")
        self.patience_s = patience_s
        self._clocks, self._lock = [], threading.Lock()

    def request(self, method, path, body=None, timeout=90, **query):
        """Asks for any path of the API, and returns the JSON of the answer. It has to be the same when it is done twice."""
        query = {name: value for name, value in query.items() if value is not None}
        url = path + ("?" + urlencode(query) if query else "")
        end = time.monotonic() + self.patience_s
        while True:
            node = self.nodes[0]
            try:
                return self._ask(node, method, url, body, timeout)
            except Refused as error:
                if error.status < 500 or error.status == 507 or time.monotonic() > end:
                    raise
            except (OSError, http.client.HTTPException):
                if time.monotonic() > end:
                    raise
            self._leave(node)
            time.sleep(0.1)

    def _name(self):
        if not self.agent:
            raise ValueError('who is this? Give a name: Hypha(agent="ada"), or HYPHA_AGENT')
        return self.agent

    def _leave(self, node):
        """Asks the next node from now on."""
        with self._lock:
            if self.nodes[0] == node:
                self.nodes = self.nodes[1:] + [node]

    def _headers(self):
        headers = {"Content-Type": "application/json"}
        if self.agent:
            headers["Hypha-Agent"] = quote(self.agent, safe="")
        if self.token:
            headers["Authorization"] = f"Bearer {self.token}"
        return headers

    def _ask(self, node, method, url, body, timeout):
        headers = self._headers()
        # Another node answers once it has read what this client has seen.
        if clocks := list(self._clocks):
            headers["Hypha-Clock"] = ",".join(clocks)
        data = None if body is None else json.dumps(body).encode()
        try:
            with _open(node + url, data, headers, timeout, method) as reply:
                text, clock = reply.read(), reply.headers.get("Hypha-Clock")
        except urllib.error.HTTPError as error:
            text = error.read()
            try:
                message = json.loads(text)["message"]
            except (ValueError, KeyError, TypeError):
                message = text.decode(errors="replace")
            raise Refused(error.code, message) from None
        if clock:
            with self._lock:
                # What a node answers to a read covers everything that it was asked to have read.
                kept = [known for known in self._clocks if method != "GET" or known not in clocks]
                self._clocks = [*kept[-7:], clock]
        return json.loads(text) if text else None

    # Events and signals

    def publish(self, topic, type, data=None, **members):
        """Publishes a bus event, and returns it as it was accepted."""
        event = {"id": str(uuid.uuid4()), "topic": topic, "type": type, "source": self.agent or "python", "data": data}
        return self.request("POST", "/api/events", {**event, **members})

    def create_event(self, event=None, **members):
        """Posts a SEMP event, such as create_event(type="reward", scope="build", payload={"pattern": "cache", "value": 1})."""
        given = {"id": str(uuid.uuid4()), "agent_id": self.agent or "python", "parent_ids": [], **(event or {}), **members}
        return self.request("POST", "/api/events", {"trace_id": given["id"], **given})

    def get_signal(self, scope, pattern):
        """A signal; None if there is none, or it has faded."""
        return self._find(f"/api/signals/{quote(scope, safe='')}/{quote(pattern, safe='')}")

    def get_signals(self, scope=None, min_strength=None):
        return self.request("GET", "/api/signals", scope=scope, min_strength=min_strength)

    def events(self, topic=None, cursor="", opened=lambda: None, **query):
        """Events as they happen, for ever: on topics like `jobs.>`, or with `scope=` SEMP events. After a loss of the node they go
        on at another one, nothing missed and nothing twice. `cursor="earliest"` begins with the oldest that is kept."""
        while True:
            node = self.nodes[0]
            try:
                for name, data, place in self._stream(node, {"topic": topic, "cursor": cursor, **query}, opened):
                    cursor = place or data.get("cursor") or cursor
                    if name == "message":
                        yield data
            except Refused as error:
                if error.status < 500:
                    raise
            except (OSError, http.client.HTTPException):
                pass
            self._leave(node)
            time.sleep(0.2)

    def _stream(self, node, query, opened):
        url = urlsplit(node)
        kind = http.client.HTTPSConnection if url.scheme == "https" else http.client.HTTPConnection
        # A comment comes every 15 s at least, so a silent node is a lost one.
        connection = kind(url.netloc, timeout=40)
        try:
            wanted = urlencode({name: value for name, value in query.items() if value is not None})
            connection.request("GET", "/api/stream?" + wanted, headers=self._headers())
            reply = connection.getresponse()
            if reply.status != 200:
                raise Refused(reply.status, reply.read().decode(errors="replace"))
            opened()
            fields = {}
            while line := reply.readline():
                name, _, value = line.decode().rstrip("\r\n").partition(": ")
                if name:
                    fields[name] = value
                elif line.strip() == b"" and fields:
                    yield fields.get("event"), json.loads(fields.get("data", "{}")), fields.get("id")
                    fields = {}
        finally:
            connection.close()

    def on(self, topic, handler=None, **query):
        """Calls `handler` with each event, on a thread of its own, from now on. Also a decorator: @cluster.on("jobs.>")."""
        if handler is None:
            return lambda handler: self.on(topic, handler, **query)

        listens = threading.Event()

        def follow():
            for event in self.events(topic, opened=listens.set, **query):
                handler(event)

        threading.Thread(target=follow, daemon=True).start()
        listens.wait(self.patience_s)
        return handler

    # Tasks

    def delegate(self, task, to=None, skill=None, wait_s=600, answer=None, **members):
        """Has another agent do something, and returns the result. `answer` is a function that is called with what that agent asks, and
        returns the answer. Without it, a question is an error."""
        body = {"id": str(uuid.uuid4()), "created_by": self.agent or "python", "description": task, **members}
        if to:
            body["assigned_to"] = [to]
        if skill:
            body["skills_required"] = [skill]
        posted = self.request("POST", "/api/tasks", body)
        path, end = f"/api/tasks/{posted['id']}", time.monotonic() + wait_s
        while True:
            left = max(0, min(30, end - time.monotonic()))
            now = self.request("GET", path, wait_ms=int(left * 1000))
            if now["status"] == "completed":
                return now["result"]
            if now["status"] in ("failed", "expired", "cancelled"):
                raise RuntimeError(f"task {now['id']} is {now['status']}: {now['reason']}")
            if now["question"] is not None:
                if answer is None:
                    self._cancel(path)
                    raise RuntimeError(f"{now['assigned_to'][0]} asks {now['question']!r}, and there is no answer=FUNCTION")
                self.request("POST", path + "/input", {"data": answer(now["question"])})
            elif left == 0:
                raise TimeoutError(f"task {now['id']} is {now['status']}")

    def _cancel(self, path):
        try:
            self.request("DELETE", path)
        except Refused:
            pass  # It is over, or nobody knows who asks.

    def work(self, handler, capabilities=(), max=1):
        """Does tasks for ever, at most so many at once: calls `handler` with each `Task`, and hands in what it returns."""
        path = f"/api/agents/{quote(self._name(), safe='')}"
        self.request("PUT", path, {"capabilities": list(capabilities)})

        def do():
            while True:
                for given in self.request("POST", "/api/tasks/claim", {"agent_id": self.agent, "wait_ms": 30_000}):
                    Task(self, given).do(handler)

        others = [threading.Thread(target=do, daemon=True) for _ in range(max - 1)]
        for other in others:
            other.start()
        do()

    # Messages and context

    def send(self, to, content, message_type="notification", **members):
        """Puts a message into an agent's mailbox; `to="broadcast"` means everybody."""
        message = {"id": str(uuid.uuid4()), "sender": self.agent or "python", "receiver": to, "message_type": message_type,
                   "content": content}
        return self.request("POST", "/api/bus/messages", {**message, **members})

    def receive(self, wait_s=0):
        """Takes the messages that wait for this agent. Those of an answer that is lost are in `/api/bus/history`."""
        path = f"/api/bus/mailbox/{quote(self._name(), safe='')}/take"
        return self.request("POST", path, timeout=wait_s + 30, wait_ms=int(wait_s * 1000))

    def set_state(self, key, value, namespace="global"):
        """Keeps a value for all agents."""
        self.request("PUT", f"/api/context/{quote(namespace, safe='')}/{quote(key, safe='')}", {"value": value})

    def get_state(self, key, default=None, namespace="global"):
        found = self._find(f"/api/context/{quote(namespace, safe='')}/{quote(key, safe='')}")
        return default if found is None else found["value"]

    def search(self, words, namespace="global", limit=10):
        """What was kept with one of these words, the best first."""
        return self.request("GET", f"/api/context/{quote(namespace, safe='')}", q=words, limit=limit)

    def _find(self, path):
        try:
            return self.request("GET", path)
        except Refused as error:
            if error.status == 404:
                return None
            raise


class Task:
    """A task that this agent does."""

    def __init__(self, cluster, given):
        self.cluster, self.given = cluster, given
        self.id, self.input, self.checkpoint = given["id"], given["input"], given["checkpoint"]
        self._done = threading.Event()

    def _tell(self, verb, **members):
        body = {"agent_id": self.cluster.agent, "token": self.given["token"], **members}
        return self.cluster.request("POST", f"/api/tasks/{quote(self.id, safe='')}/{verb}", body)

    def _keep(self):
        """Sends heartbeats, so that the cluster replaces this agent soon if it dies."""
        while not self._done.is_set():
            pause = 0.5
            try:
                expiry = self._tell("heartbeat")["lease_expires_at"]
                pause = (datetime.datetime.fromisoformat(expiry.replace("Z", "+00:00")).timestamp() - time.time()) / 4
            except (Refused, OSError, http.client.HTTPException):
                pass  # The claim may have ended, which the report of the result will show.
            self._done.wait(min(max(pause, 0.2), 3))

    def say(self, text):
        """Tells whoever has posted the task how far it is."""
        self._tell("output", text=text)

    def ask(self, question, wait_s=600):
        """Asks whoever has posted the task, and returns the answer."""
        path = f"/api/tasks/{quote(self.id, safe='')}/events"
        page = self.cluster.request("GET", path)
        while page["more"]:
            page = self.cluster.request("GET", path, cursor=page["cursor"])
        cursor = page["cursor"]
        self._tell("ask", question=question)
        end = time.monotonic() + wait_s
        while time.monotonic() < end:
            news = self.cluster.request("GET", path, cursor=cursor, wait_ms=30_000)
            cursor = news["cursor"]
            if news["task"]["status"] != "claimed":
                raise RuntimeError(f"nobody needs an answer any more: the task is {news['task']['status']}")
            for event in news["events"]:
                if event["topic"].endswith(".input"):
                    data = event.get("data")
                    return data.get("text", data.get("data", data)) if isinstance(data, dict) else data
        raise TimeoutError(f"nobody has answered: {question}")

    def note(self, value):
        """Notes how far it is, for whoever goes on if this agent is lost."""
        self._tell("checkpoint", value=value)

    def do(self, handler):
        threading.Thread(target=self._keep, daemon=True).start()
        try:
            result = handler(self)
        except Exception as error:  # The next attempt may go well.
            verb, members = "fail", {"reason": f"{type(error).__name__}: {error}"[:1000]}
        else:
            verb, members = "complete", {"result": result}
        self._done.set()
        try:
            self._tell(verb, **members)
        except Refused as error:
            print(f"task {self.id}: {error}", file=sys.stderr)


class BaseAgent(Hypha):
    """One instance does all tasks, several at a time in threads of their own."""

    CAPABILITIES = []

    def __init__(self, name=None, agent_type=None, capabilities=None, protocol=None, llm_provider=None, metadata=None):
        self.name = name or os.environ.get("HYPHA_AGENT", type(self).__name__)
        super().__init__(agent=self.name)
        self.agent_type = agent_type or type(self).__name__
        self.capabilities = list(capabilities or self.CAPABILITIES)
        self.protocol, self.llm_provider, self.metadata = protocol, llm_provider, metadata or {}

    def execute(self, input_data, context):
        raise NotImplementedError

    def ask(self, agent, input_data, wait_ms=60_000):
        """Lets another agent do something, and returns what it gives."""
        body = {"id": str(uuid.uuid4()), "input": input_data}
        run = self.request("POST", f"/api/agents/{quote(agent, safe='')}/execute", body, wait_ms=wait_ms)
        if run["status"] != "completed":
            raise RuntimeError(f"{agent}: {(run.get('error') or {}).get('message', run['status'])}")
        return run["output"]

    def invoke_llm(self, prompt, system_prompt=None, model=None, **options):
        """Asks a model through the gateway (`hypha llm`)."""
        messages = [{"role": "system", "content": system_prompt}] if system_prompt else []
        body = {"model": model or os.environ.get("HYPHA_MODEL", "default"),
                "messages": messages + [{"role": "user", "content": prompt}], **options}
        headers = {"Content-Type": "application/json", "Authorization": f"Bearer {os.environ['OPENAI_API_KEY']}"}
        url = os.environ["OPENAI_BASE_URL"] + "/chat/completions"
        with _open(url, json.dumps(body).encode(), headers, 600) as reply:
            return json.load(reply)["choices"][0]["message"]["content"]


def load(path):
    """The agent of a file: an instance of the first class there that has `execute`, or else `run`."""
    # Agents of Powerhouse import their base class from there.
    for name in ("core", "core.base_agent", "agents", "agents.base_agent", "base_agent"):
        sys.modules.setdefault(name, types.ModuleType(name)).BaseAgent = BaseAgent
    sys.path.insert(0, os.path.dirname(os.path.abspath(path)))
    spec = importlib.util.spec_from_file_location(os.path.splitext(os.path.basename(path))[0], path)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    classes = [one for one in vars(module).values() if inspect.isclass(one) and one.__module__ == module.__name__]
    for method in ("execute", "run"):
        for found in classes:
            if callable(getattr(found, method, None)):
                agent = make(found)
                return agent, getattr(agent, method), module.__doc__ or found.__doc__ or ""
    raise SystemExit(f"{path}: there is no class with execute(self, input_data, context)")


def make(found):
    try:
        return found()
    except TypeError:
        return found(name=os.environ.get("HYPHA_AGENT", found.__name__), agent_type=found.__name__)


def perform(method, task):
    given = task.get("input")
    context = {"task": given if isinstance(given, str) else task.get("description", ""), "task_id": task["id"],
               "attempt": task.get("attempt"), "checkpoint": task.get("checkpoint"), "input": given}
    result = method(*(given, context)[2 - len(inspect.signature(method).parameters):])
    if inspect.isawaitable(result):
        result = asyncio.run(result)
    # The form of Powerhouse: {status, output, metadata, next_actions}.
    if isinstance(result, dict) and result.get("status") in ("success", "failure", "partial"):
        if result["status"] == "failure":
            raise RuntimeError(result.get("error") or result.get("output") or "failure")
        if set(result) <= {"status", "output", "metadata"} and not result.get("metadata"):
            return result.get("output")
    return result


def serve(path):
    # What the agent prints is no answer.
    out, sys.stdout = sys.stdout, sys.stderr
    lock = threading.Lock()

    def say(message):
        with lock:
            out.write(json.dumps({"jsonrpc": "2.0", **message}) + "\n")
            out.flush()

    agent, method, about = load(path)
    capabilities = getattr(agent, "CAPABILITIES", None) or getattr(agent, "capabilities", None) or []
    say({"method": "ready", "params": {"capabilities": [str(one) for one in capabilities],
                                       "description": about.strip().split("\n")[0]}})

    def do(request):
        try:
            say({"id": request["id"], "result": perform(method, request["params"])})
        except Exception as error:
            print(f"{type(error).__name__}: {error}", file=sys.stderr)
            say({"id": request["id"], "error": {"code": -32000, "message": f"{type(error).__name__}: {error}"}})

    for line in sys.stdin:
        request = json.loads(line)
        if request.get("method") == "execute":
            threading.Thread(target=do, args=(request,), daemon=True).start()


if __name__ == "__main__":
    # The file imports this module by its name, and shall get this one.
    sys.modules["hypha"] = sys.modules["__main__"]
    serve(sys.argv[1])
