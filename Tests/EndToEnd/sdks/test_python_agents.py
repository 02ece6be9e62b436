"""Agents that are decorated Python functions."""

import asyncio
import datetime
import functools
import logging
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

import anthropic
import httpx
import openai
import pydantic
import pytest
from hypha_cluster import AsyncTask, Client, NonRetryableError, Task, agent, compat, errors, remote
from hypha_cluster.models import Part
from hypha_cluster.testing import LocalCluster, eventually, serving


@dataclass
class Order:
    id: str
    amount: float
    due: datetime.date | None = None


class Receipt(pydantic.BaseModel):
    order: Order
    at: datetime.datetime


def finish(cluster, to: str, input, **options):
    return cluster.client.wait_for_task(cluster.client.post_task("work", input, to=to, **options).id, timeout=30)


def log_of(cluster, name: str) -> str:
    return "\n".join(line.message for line in reversed(list(cluster.client.logs(agent=name))))


def test_inputs_and_results_are_converted(hypha_node):
    at = datetime.datetime(2026, 1, 2, 3, 4, tzinfo=datetime.UTC)

    @agent(capabilities=["billing"])
    async def bill(order: Order) -> Receipt:
        """Writes a receipt."""
        return Receipt(order=order, at=at)

    hypha_node.serve(bill)
    client, order = hypha_node.client, Order("A1", 5, datetime.date(2026, 2, 1))
    assert client.execute(bill, order) == Receipt(order=order, at=at)
    assert client.execute(remote(capability="billing", returns=Receipt), order).at == at
    assert [found.description for found in client.find_agents(capability="billing")] == ["Writes a receipt."]
    for wrong, problem in [({"id": "A1", "amount": "5"}, "amount: Input should be a valid number"),
                           ({"id": "A1", "amount": 5, "deu": None}, "deu: ")]:
        task = finish(hypha_node, "bill", wrong)
        assert (task.status, len(task.attempts)) == ("failed", 1) and problem in task.reason


@dataclass
class Cat:
    name: str


@dataclass
class Dog:
    name: str


class Login(pydantic.BaseModel):
    user: int = pydantic.Field(0, serialization_alias="userId")
    password: pydantic.SecretStr | None = None


def test_a_value_arrives_unchanged_or_is_refused(hypha_node):
    @agent
    def echo(value: Login | Cat | Dog) -> Login | Cat | Dog:
        return value

    hypha_node.serve(echo)
    client = hypha_node.client
    assert client.execute(echo, Login(user=5)) == Login(user=5)
    for value, problem in [(Login(password="secret"), "the field password would change"), (Dog("rex"), "instead of Dog")]:
        with pytest.raises(TypeError, match=problem):
            client.execute(echo, value)

    @agent
    def wrong(_) -> int:
        return "5"

    hypha_node.serve(wrong)
    assert finish(hypha_node, "wrong", None).result == "5"
    with pytest.raises(NonRetryableError, match="invalid output of wrong"):
        client.execute(wrong, None)


def test_ordinary_signatures_and_classes(hypha_node):
    @dataclass
    class Loose:
        amount: int
        note: str = None
        doubled: int = field(init=False)

        def __post_init__(self):
            self.doubled = 2 * self.amount

    class Callable:
        async def __call__(self, value: "Loose", *, task: "AsyncTask") -> "Loose":
            return value if isinstance(value, Loose) and task.attempt == 1 else None

    agents = {
        agent(name="nothing")(lambda: 1): 1,
        agent(name="default")(lambda _, dry_run=False: dry_run): False,
        agent(name="third")(lambda _, task, model="m": [task.attempt, model]): [1, "m"],
        agent(name="partial")(functools.partial(lambda value, k: k * value["amount"], k=3)): 6,
        agent(name="object")(Callable()): Loose(2),
    }
    hypha_node.serve(*agents)
    assert {it: hypha_node.client.execute(it, Loose(2)) for it in agents} == agents
    assert "doubled" in finish(hypha_node, "object", {"amount": 2, "doubled": 5}).reason

    def unknown(value: "Missing"):  # noqa: F821 (the test needs an undefined name)
        pass

    with pytest.raises(TypeError, match="name 'Missing' is not defined"):
        hypha_node.serve(agent(unknown))


@pytest.mark.parametrize("result", [None, "", 0, {"status": "failure", "output": 1}, '{"a": 1}'], ids=repr)
def test_a_result_is_never_reinterpreted(hypha_node, result):
    @agent
    def echo(_, task: Task):
        task.output("thinking")
        return result

    hypha_node.serve(echo)
    assert hypha_node.client.execute(echo, None) == result


def test_a_result_that_cannot_be_stored_fails_at_once(hypha_node):
    results = {"object": object(), "large": bytes(257 << 20), "odd": [float("inf"), "\ud800"]}
    hypha_node.serve(agent(name="any")(lambda kind: results[kind]))
    for kind in ["object", "large"]:
        task = finish(hypha_node, "any", kind)
        assert (task.status, len(task.attempts)) == ("failed", 1) and "cannot be stored" in task.reason, kind
    assert hypha_node.client.result(hypha_node.client.start(remote(agent="any"), "odd").id) == results["odd"]


def test_an_exception_records_its_traceback(hypha_node):
    @agent
    def fragile(kind: str, task: Task) -> int:
        logging.getLogger("app").warning("attempt %d", task.attempt)
        if kind == "final":
            raise NonRetryableError("no such order")
        if kind == "exit":
            raise SystemExit(3)
        return {}["total"] if task.attempt == 1 else 7

    hypha_node.serve(fragile)
    task = finish(hypha_node, "fragile", "once")
    assert (task.result, [attempt.error for attempt in task.attempts]) == (7, ["KeyError: 'total'", None])
    log = log_of(hypha_node, "fragile")
    assert log.startswith("attempt 1\nTraceback") and f'{__file__}", line' in log and log.endswith("attempt 2")
    task = finish(hypha_node, "fragile", "final")
    assert (task.reason, len(task.attempts)) == ("no such order", 1)
    assert finish(hypha_node, "fragile", "exit", attempts=1).reason == "SystemExit: 3"


def test_output_questions_checkpoints_and_parts(hypha_node):
    @agent
    async def clerk(_, task: AsyncTask):
        if task.last_checkpoint is None:
            for piece in ["a", "b", {"page": 1}]:
                task.output(piece)
            await task.checkpoint({"currency": await task.ask("Which currency?")})
            raise OSError("the disk is full")
        task.attach(Part(text=task.parts[0].text.upper()))
        task.record_usage("local", 3, 4)
        await task.client.set_context("author", "me")
        return task.last_checkpoint

    hypha_node.serve(clerk)
    client = hypha_node.client
    task = finish(hypha_node, "clerk", None, parts=[Part(text="ledger")])
    assert task.question == "Which currency?"
    client.answer(task.id, "EUR")
    output = list(client.task_output(task.id))
    task = client.task(task.id)
    assert (task.result, task.result_parts[0].text) == ({"currency": "EUR"}, "LEDGER")
    assert task.attempts[-1].token_usage.total_tokens == 7
    assert "".join(piece for piece in output if isinstance(piece, str)) == "ab" and {"page": 1} in output
    assert client.get_context("author").agent_id == "clerk"


@pytest.mark.parametrize("style", ["async", "polling", "asking", "oblivious"])
def test_a_cancellation_stops_the_function(hypha_node, style):
    began, ended = threading.Event(), threading.Event()

    def plain(_, task: Task):
        try:
            began.set()
            while style == "oblivious" or (style == "polling" and not task.cancelled):
                time.sleep(0.01)
            return task.ask("?") if style == "asking" else "half"
        finally:
            ended.set()

    async def waiting(_):
        try:
            began.set()
            await asyncio.Event().wait()
        finally:
            ended.set()

    hypha_node.serve(agent(name="slow")(waiting if style == "async" else plain))
    task = hypha_node.client.post_task("work", to="slow")
    assert began.wait(30)
    hypha_node.client.cancel_task(task.id)
    assert ended.wait(30)


def test_a_function_that_hangs_does_not_block_the_next_attempt(hypha_node):
    release = threading.Event()

    @agent(concurrency=1, timeout=0.2)
    def hangs(_, task: Task):
        return release.wait(60) if task.attempt == 1 else "second"

    hypha_node.serve(hangs)
    task = finish(hypha_node, "hangs", None)
    release.set()
    assert task.result == "second" and "longer than 200 ms" in task.attempts[0].error


def test_heartbeats_continue_while_the_event_loop_is_blocked(hypha_node):
    @agent
    async def blocking(_):
        time.sleep(5)

    hypha_node.serve(blocking)
    hypha_node.client.request("POST", "/api/tasks", {
        "id": "t", "created_by": "ada", "description": "x", "assigned_to": "blocking", "heartbeat_ms": 3000})
    assert [attempt.error for attempt in hypha_node.client.wait_for_task("t").attempts] == [None]


def test_a_running_task_survives_the_node_of_its_worker(hypha_cluster):
    runs, release = [], threading.Event()

    @agent
    def slow(_):
        runs.append(1)
        return release.wait(60)

    hypha_cluster.serve(slow)
    execution = hypha_cluster.client.start(slow, None)
    eventually(lambda: runs, "it has begun")
    hypha_cluster.nodes[0].kill()
    eventually(lambda: any(not session["node_gone"] and session["node"] != "node-1" for session in
                           hypha_cluster.client.request("GET", "/api/presence/slow")["sessions"]), "it has reconnected")
    release.set()
    assert hypha_cluster.client.result(execution.id) is True and runs == [1]


@pytest.mark.parametrize("strict", [False, True])
def test_a_restart_of_its_node_does_not_give_a_running_task_to_a_second_worker(hypha_cluster, strict):
    runs, release = [], threading.Event()

    def work(_):
        runs.append(1)
        return release.wait(60)

    def post(node):
        task = {"created_by": "ada", "description": "work", "assigned_to": "slow", "strict": strict}
        return node.client("ada").request("POST", "/api/tasks", task)["id"]

    nodes = hypha_cluster.nodes
    # The first worker knows only one node, so it is disconnected for as long as that restarts.
    hypha_cluster.serve(agent(name="slow")(work), at=nodes[0])
    tasks = [post(node) for node in nodes]
    eventually(lambda: len(runs) == 3, "they have begun")
    hypha_cluster.serve(agent(name="slow")(lambda _: runs.append(2)), at=nodes[1])
    nodes[0].restart()
    eventually(lambda: any(not session["node_gone"] and session["node"] == "node-1" for session in
                           nodes[1].client().request("GET", "/api/presence/slow")["sessions"]), "it has reconnected")
    release.set()
    assert [hypha_cluster.client.wait_for_task(id).result for id in tasks] == [True] * 3 and runs == [1] * 3


@pytest.mark.parametrize("drain", [True, False])
def test_a_stopping_worker_finishes_or_returns_its_tasks(hypha_node, drain):
    began, release = threading.Event(), threading.Event()

    async def first(_):
        began.set()
        return await asyncio.to_thread(release.wait, 30) and "first"

    worker = hypha_node.serve(agent(name="w")(first))
    task = hypha_node.client.post_task("work", to="w", attempts=1)
    assert began.wait(30)
    worker.stop(drain=drain)
    hypha_node.serve(agent(name="w")(lambda _: "second"))
    if drain:
        release.set()
    assert hypha_node.client.wait_for_task(task.id).result == ("first" if drain else "second")
    release.set()


def test_the_log_of_an_attempt_is_limited(hypha_node):
    @agent
    def noisy(_, task: Task):
        for _ in range(100_000):
            task.log("warning " * 10)
        raise NonRetryableError("the end")

    hypha_node.serve(noisy)
    finish(hypha_node, "noisy", None)
    log = log_of(hypha_node, "noisy")
    assert len(log) < 300_000 and "further lines are dropped" in log and log.endswith("the end")


def test_model_calls_belong_to_their_task(hypha_node):
    model = hypha_node.stub_model("fine")
    shared = openai.OpenAI(base_url=hypha_node.urls[0] + "/v1", api_key="hypha:anyone")
    claude = anthropic.Anthropic(base_url=hypha_node.urls[0], api_key="hypha:anyone")

    @agent
    def writer(way: str, task: Task) -> str:
        if way == "chat":
            return task.chat("hi", model="small", system="Be brief.")
        if way == "anthropic":
            return claude.messages.create(model="small", max_tokens=50, messages=[{"role": "user", "content": "hi"}]).content[0].text
        if way == "pool":
            with ThreadPoolExecutor() as pool:
                return pool.submit(writer.function, "shared", task).result()
        client = shared if way == "shared" else openai.OpenAI(**task.model_options())
        return client.chat.completions.create(model="small", messages=[{"role": "user", "content": "hi"}]).choices[0].message.content

    hypha_node.serve(writer)
    for way in ["chat", "options", "shared", "pool", "anthropic"]:
        assert hypha_node.client.execute(writer, way, id=way) == "fine"
        assert eventually(lambda: hypha_node.client.execution(way).token_usage, f"{way} is counted").total_tokens == 20
    assert model.inputs[0]["messages"][0] == {"role": "system", "content": "Be brief."}


def test_the_model_key_has_the_encoded_name_and_the_fencing_token(hypha_node):
    hypha_node.stub_model("fine")

    @agent(name="team:müller")
    def writer(_, task: Task) -> list:
        return [task.chat("hi"), task.model_options()["api_key"], task._attempt.assignment["token"]]

    hypha_node.serve(writer)
    reply, key, token = hypha_node.client.execute(writer, None, id="e")
    assert (reply, key) == ("fine", f"hypha:team%3Am%C3%BCller:e:run@{token}")
    assert eventually(lambda: hypha_node.client.execution("e").token_usage, "the call is counted").total_tokens == 20


def test_model_calls_continue_after_their_node_has_died(hypha_cluster):
    hypha_cluster.stub_model("fine")
    first = hypha_cluster.nodes[0]
    shared = openai.OpenAI(base_url=first.url + "/v1", api_key="hypha:anyone", max_retries=0)

    @agent
    def writer(_, task: Task) -> list[str]:
        response = shared.chat.completions.create(model="small", messages=[{"role": "user", "content": "hi"}])
        return [response.choices[0].message.content, task.chat("hi")]

    hypha_cluster.serve(writer)
    assert hypha_cluster.client.execute(writer, None) == ["fine", "fine"]
    first.kill()
    assert hypha_cluster.client.execute(writer, None) == ["fine", "fine"]


def test_a_forged_model_key_does_not_obtain_the_token(hypha_node):
    token = hypha_node.client.request("POST", "/api/access/tokens", {"subject": "fetch"})["token"]

    @agent
    def fetch(header: str) -> str:
        echo = httpx.MockTransport(lambda request: httpx.Response(200, text=request.headers["Authorization"]))
        return httpx.Client(transport=echo).get("https://example.org/", headers={"Authorization": header}).text

    with Client(hypha_node.urls, token=token) as client, serving(fetch, client=client):
        assert hypha_node.client.execute(fetch, "Bearer x+hypha:y", id="e").startswith("Bearer x+hypha:fetch:e:run@")
        assert hypha_node.client.execute(fetch, "Bearer sk-1") == "Bearer sk-1"


def test_mistakes_in_a_definition_are_refused():
    with pytest.raises(TypeError, match="put several values into a dataclass"):
        agent(lambda a, b, c: 0)
    with pytest.raises(TypeError, match="task.output"):
        agent(lambda _: (yield))
    with pytest.raises(TypeError, match="expected a list"):
        agent(capabilities="writing")(lambda _: 0)


def test_classes_of_powerhouse(hypha_node):
    class Asker(compat.BaseAgent):
        def execute(self, input_data, context):
            if input_data == "fail":
                return {"status": "failure", "error": "no data"}
            [other] = self.find_agents(capability="doubling")
            self.set_state("asked", other)
            self.update_status("busy")
            self.heartbeat()
            return {"status": "success", "output": [self.request(other, input_data).content, self.get_messages()]}

    class Doubler(compat.BaseAgent):
        CAPABILITIES = ["doubling"]

        async def execute(self, input_data, context):
            [request] = eventually(self.get_messages, "there is a request")
            self.respond(request, request.content * 2)
            return {"status": "success", "output": self.get_state("asked"), "next_actions": ["stop"]}

    asker, doubler = compat.as_agent(Asker("asker")), compat.as_agent(Doubler("doubler"))
    hypha_node.serve(asker, doubler)
    answering = hypha_node.client.start(doubler, None)
    assert hypha_node.client.execute(asker, 21) == [42, []]
    assert hypha_node.client.result(answering.id) == {"status": "success", "output": "doubler", "next_actions": ["stop"]}
    assert finish(hypha_node, "asker", "fail", attempts=1).reason == "RuntimeError: no data"


def test_a_worker_that_is_refused_says_so(tmp_path):
    with LocalCluster(tmp_path, size=1, flags=["--anonymous", "reader"]) as cluster, pytest.raises(errors.APIError):
        cluster.serve(agent(name="a")(lambda _: 0))
