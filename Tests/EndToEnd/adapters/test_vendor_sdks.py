"""The makers' published SDKs against three nodes. These tests keep the faults fixed that the makers' own suites have found."""

import json
import subprocess
import sys
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
import requests
from hypha_cluster import Client, agent
from hypha_cluster.models import Part
from hypha_cluster.testing import serving

from support import environments
from support.blob_requests import digest_of
from support.cluster import PROGRAMS, Cluster, Process, clean_environment, free_ports, hypha_binary, poll
from support.folders import Folder
from support.mcp_calls import mcp, rpc
from support.nats_wire import Wire, with_nats

SCENARIOS = str(PROGRAMS / "vendor_sdks.py")


def play(environment: str, *arguments: str):
    done = subprocess.run([environments.require(environment), "-P", SCENARIOS, *arguments], capture_output=True, text=True, timeout=150,
                          env=clean_environment(NO_PROXY="*"))
    assert done.returncode == 0, done.stderr[-3_000:]


@agent(concurrency=4)
def studio(input, task):
    if input == "reply":
        task.result_metadata["a2a"] = {"reply": "message"}
        return "hello"
    if input == "files":
        task.attach(Part(base64="/wA=", media_type="image/png"))
        task.attach(Part(base64="AAAA" * 50_000))
        return "two files"
    task.ask("Which picture?", timeout=60)
    task.attach(task.answer_parts[-1])
    task.result_metadata["conversation"] = task.conversation_id


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    cluster = with_nats(Cluster(3, tmp_path_factory.mktemp("sdks"), profile="lan")).start()
    try:
        with Client(cluster[2].url) as client, serving(studio, client=client):
            poll(lambda: all(node.get("/api/agents/studio").ok for node in cluster), 20, "all nodes know the agent")
            yield cluster
    finally:
        cluster.stop()


def test_nats_core_exchanges_messages_and_reports_that_jetstream_is_not_enabled(cluster):
    play("nats-core", "nats_core", cluster[0].nats, cluster[1].nats)


def test_nats_py_clients_that_move_off_a_stopping_node_lose_nothing(make_cluster):
    leaving, staying = with_nats(make_cluster(2)).start()
    poll(lambda: "connect_urls" in Wire(leaving.nats).info, 10, "the node advertises its peer")
    play("newer", "nats_lame_duck", leaving.nats, staying.nats, str(leaving.pid))
    assert leaving.child.wait(10) == 0


def test_a2a_clients_get_replies_history_streams_and_typed_errors(cluster):
    play("newer", "a2a_client", cluster[0].url, cluster[1].url)


@agent
def curious(input, task):
    return [task.ask(question, timeout=60) for question in ("First?", "Second?")]


def test_a_retried_a2a_answer_does_not_answer_the_next_question(cluster):
    def send(id: str, **fields) -> dict:
        message = {"messageId": id, "parts": [{"text": id}]} | fields
        return cluster[0].post("/a2a/curious", {"jsonrpc": "2.0", "id": 1, "method": "SendMessage", "params": {"message": message}}).json()["result"]["task"]

    with Client(cluster[0].url) as client, serving(curious, client=client):
        task = send("start")["id"]
        assert [send("one", taskId=task)["status"]["message"]["parts"] for _ in range(2)] == [[{"text": "Second?"}]] * 2
        assert send("two", taskId=task, messageId="one")["artifacts"][0]["parts"] == [{"data": ["one", "two"]}]


def test_a_repeated_a2a_message_makes_one_task(cluster):
    def send(node, method="SendMessage", to="payer", sender="ada", headers=None, **fields):
        message = {"messageId": "pay-7", "parts": [{"text": "Pay invoice 7"}, {"raw": "AAI="}], "metadata": {"skill": "pay", "x": 1}} | fields
        params = {"message": message, "configuration": {"returnImmediately": True}, "metadata": {"trace": str(uuid.uuid4())}}
        return rpc(node, f"/a2a/{to}", method, params, {"Hypha-Agent": sender} | (headers or {}))

    def task_id(node, **options) -> str:
        response = send(node, **options).json()
        assert "result" in response, response
        return response["result"]["task"]["id"]

    node = cluster[0]
    for name in ("payer", "other"):
        assert node.request("PUT", f"/api/agents/{name}?ack=mem:3", json={"capabilities": ["pay"]}).ok
    with ThreadPoolExecutor(9) as pool:
        [id] = set(pool.map(task_id, list(cluster) * 3))
        [task] = node.post("/api/tasks/claim", {"agent_id": "payer", "max": 9, "wait_ms": 5_000}).json()
        report = {"agent_id": "payer", "token": task["token"]}
        assert node.post(f"/api/tasks/{id}/output", report | {"text": "paying"}).ok
        running = pool.submit(send, cluster[1], "SendStreamingMessage")
        poll(lambda: "paying" in send(cluster[1]).text, 10, "a repeated message shows the output")
        assert node.post(f"/api/tasks/{id}/complete?ack=mem:3", report | {"result": "paid"}).ok
    assert node.request("PUT", "/api/agents/payer?ack=mem:3", json={}).ok
    for response in (running.result(), send(cluster[2], "SendStreamingMessage"), send(cluster[2]), send(node, "message/send")):
        assert id in response.text and response.text.count('"paying"') == response.text.count('"paid"') == 1, response.text
    assert [event["type"] for event in node.get(f"/api/tasks/{id}/events").json()["events"]].count("TaskPosted") == 1
    assert task_id(cluster[1], metadata={"x": 1, "skill": "pay"}) == id
    keyed = {"Idempotency-Key": "pay-7"}
    others = [{"sender": "eve"}, {"to": "other"}, {"messageId": None}, {"messageId": None}, {"headers": keyed}, {"headers": keyed, "sender": "eve"},
              {"parts": [{"text": "Pay invoice 8"}]}, {"contextId": "another"}]
    assert len({id, *(task_id(node, **options) for options in others)}) == 9
    assert "Idempotency-Key: already used" in send(node, headers=keyed, parts=[{"text": "x"}]).json()["error"]["message"]


def test_mcp_results_match_their_schemas_and_are_limited_in_size(cluster):
    play("newer", "mcp_client", cluster[0].url)


def test_cloudevents_go_in_and_out_in_both_modes(cluster, tmp_path):
    port = str(free_ports(1))
    forward = Process("forward", [hypha_binary(), "forward", f"http://127.0.0.1:{port}/", "--topic", "order.>", "--group", "hook",
                                  "--node", cluster[2].url], tmp_path / "forward.log")
    forward.start()
    try:
        forward.wait_for_output("forwarding")
        play("newer", "cloudevents", cluster[0].url, cluster[1].url, port)
    finally:
        forward.end()


def post(node, agent: str, text: str, **fields) -> str:
    poll(lambda: node.get(f"/api/agents/{agent}").ok, 30, f"{agent} is registered")
    return node.post("/api/tasks", {"created_by": "ada", "description": text, "assigned_to": agent} | fields).json()["id"]


def outcome(node, id: str) -> dict:
    return node.get(f"/api/tasks/{id}?wait_ms=25000", timeout=30).json()


def file_part(content: bytes, **fields) -> dict:
    reference = {"$blob": digest_of(content), "size": len(content)}
    return {"blob": reference | {name.removeprefix("file"): value for name, value in fields.items()}} | fields


def test_files_and_values_of_megabytes_reach_a2a_and_mcp_clients(cluster, tmp_path):
    folder = Folder(tmp_path / "agents", cluster, files={
        "painter": "#!/bin/sh\nprintf '\\211PNG\\r\\n'; head -c $(jq -r .input) /dev/zero",
        "copier": """#!/bin/sh\nhypha blob get "$(jq -c '.parts[0].blob')" """,
        "novelist": "#!/bin/sh\nhead -c 2000000 /dev/zero | tr '\\0' x"})
    try:
        poll(lambda: all(cluster[1].get(f"/api/agents/{name}").ok for name in ("painter", "copier", "novelist")), 30, "the agents are known")
        play("newer", "large_files", cluster[1].url)
    finally:
        folder.stop()


def test_an_a2a_request_may_be_large_only_because_of_valid_files(cluster):
    def send(part: dict):
        return cluster[0].post("/a2a/studio", {"jsonrpc": "2.0", "id": 1, "method": "SendMessage", "params": {"message": {"parts": [part]}}})

    for part in ({"text": "x" * 2_000_000}, {"data": [0] * 1_000_000}):
        assert "without its files" in send(part).json()["message"]
    assert "parts[0]" in send({"raw": "?" * 2_000_000}).json()["error"]["message"]


def test_a_task_gets_every_type_of_content_from_an_mcp_server(cluster, tmp_path):
    server = {"command": environments.require("older"), "args": ["-P", SCENARIOS, "mcp_server"]}
    folder = Folder(tmp_path / "agents", cluster, files={"media.mcp.json": json.dumps(server)})
    try:
        assert outcome(cluster[0], post(cluster[0], "media", "show", input={}, skills_required=["media.show"]))["result_parts"] == [
            {"text": "look"}, file_part(b"\xff\0", media_type="image/png"), file_part(b"\0\1", media_type="audio/wav"),
            {"url": "file:///a", "filename": "a"}, file_part(b"\0\2") | {"metadata": {"uri": "file:///b"}}]

        def search(*parts) -> dict:
            message = {"messageId": "m", "parts": parts, "metadata": {"skill": "media.search"}}
            return cluster[0].post("/a2a/media", {"jsonrpc": "2.0", "id": 1, "method": "SendMessage", "params": {"message": message}}).json()["result"]["task"]

        for part in ({"text": "moss"}, {"text": '{"query": "moss"}'}, {"data": {"query": "moss"}}):
            assert search(part)["artifacts"][0]["parts"] == [{"data": {"result": "found moss"}}, {"text": "found moss"}]
        for parts in ([{"raw": "AAI="}], [{"text": "please"}, {"data": {"query": "moss"}}]):
            assert "take no files and no further parts" in search(*parts)["status"]["message"]["parts"][0]["text"]
    finally:
        folder.stop()


def skills(node, agent: str) -> dict:
    return {skill["name"].removeprefix(f"{agent}."): skill for skill in node.get(f"/api/agents/{agent}").json().get("capabilities", [])}


def overview(node, **arguments) -> str:
    return mcp(node, "tools/call", {"name": "overview", "arguments": arguments}, {}).json()["result"]["content"][0]["text"]


@pytest.mark.parametrize("transport", ["stdio", "http", pytest.param("sse", marks=pytest.mark.soak)])
def test_the_tools_of_an_mcp_server_are_described_and_may_change_during_a_call(cluster, tmp_path, request, transport):
    node, name, port = cluster[0], f"shop-{transport}", free_ports(1)
    command = [environments.require("older"), "-P", SCENARIOS, "changing_mcp_server", transport, str(port)]
    settings = {"command": command[0], "args": command[1:]}
    if transport != "stdio":
        server = Process("shop", command, tmp_path / "shop.log")
        server.start()
        request.addfinalizer(server.kill)
        server.wait_for_output("Uvicorn running", 60)
        settings = {"type": transport, "url": f"http://127.0.0.1:{port}/{'mcp' if transport == 'http' else 'sse'}"}
    request.addfinalizer(Folder(tmp_path / "agents", cluster, files={f"{name}.mcp.json": json.dumps(settings)}).stop)

    def call(tool: str) -> str:
        return post(node, name, "7", skills_required=[f"{name}.{tool}"])

    refund = poll(lambda: skills(node, name), 30, "the tools are listed")["refund"]
    assert (refund["input_schema"]["required"], refund["output_schema"]["required"]) == (["order_number"], ["result"])
    for text in (overview(node), mcp(node, "resources/read", {"uri": f"agent://{name}"}, {}).text, node.get(f"/a2a/{name}/.well-known/agent-card.json").text):
        assert "Pays an order back." in text and "order_number" in text
    assert json.dumps(refund["input_schema"], separators=(",", ":")) in overview(node, about=f"{name}.refund")

    tasks = [outcome(node, id) for id in [call("hold"), call("release"), call("upgrade")]]
    assert [(task["result"], task["attempt"]) for task in tasks] == [({"result": text}, 1) for text in ("held", "released", "upgraded")]
    assert skills(node, name).keys() == {"refund", "release", "upgrade"}
    assert skills(node, name)["refund"]["description"] == "Pays a part back."
    assert outcome(node, call("refund"))["result"] == {"result": "7"}


OVERSIZED_SERVER = """
import json, sys
deep = json.loads('{"not":' * 100 + '{}' + '}' * 100)
tools = [{"name": "wordy", "description": "x" * 9000}, {"name": "wide", "inputSchema": {"title": "x" * 40000}}, {"name": "deep", "inputSchema": deep},
         {"name": "n" * 5000}, *({"name": f"t{n}", "description": "d", "inputSchema": {"title": "x" * 2000}} for n in range(1100))]
listings = [{"result": {"tools": tools}}, {"error": {"code": -32603, "message": "busy"}}, {"result": {"tools": tools[:1]}}]
for call in map(json.loads, sys.stdin):
    if "id" in call:
        print(json.dumps({"id": call["id"]} | (listings.pop(0) if call["method"] == "tools/list" else {"result": {"content": []}})), flush=True)
    if call["method"] == "tools/call":
        print(json.dumps({"method": "notifications/tools/list_changed"}), flush=True)
"""


def test_oversized_tools_stay_callable_and_a_failed_listing_is_retried(cluster, tmp_path, request):
    node, settings = cluster[0], {"command": sys.executable, "args": ["-c", OVERSIZED_SERVER]}
    folder = Folder(tmp_path / "agents", cluster, files={"huge.mcp.json": json.dumps(settings)})
    request.addfinalizer(folder.stop)
    found = poll(lambda: skills(node, "huge"), 30, "the tools are listed")
    assert (len(found), len(found["wordy"]["description"]), found["t996"]["description"]) == (1_000, 4_096, "d")
    assert ["input_schema" in found[name] for name in ("t0", "t996", "wide", "deep")] == [True, False, False, False]
    assert len(overview(node)) < 16_000 and len(overview(node, about="huge")) < 16_000
    assert outcome(node, post(node, "huge", "x", skills_required=["huge.wide"]))["status"] == "completed"
    poll(lambda: skills(node, "huge").keys() == {"wordy"}, 20, "the second listing has succeeded")
    assert all(text in folder.log.read_text() for text in ("offers 1000 of 1104 tools", "such as deep", "will retry: busy"))


def test_tasks_reach_an_agent_on_the_a2a_sdk(cluster, tmp_path):
    node, url = cluster[0], f"http://127.0.0.1:{free_ports(1)}"
    server = Process("far", [environments.require("newer"), "-P", SCENARIOS, "a2a_server", url.rsplit(":")[-1]], tmp_path / "far.log")
    server.start()
    http = requests.Session()
    http.trust_env = False

    def get(path):
        try:
            return http.get(url + path).json()
        except requests.ConnectionError:
            return None

    card = poll(lambda: get("/.well-known/agent-card.json"), 30, "the agent serves its card")
    files = {"far.a2a.json": json.dumps(card | {"headers": {"Authorization": "Bearer ${FAR_TOKEN}"}}), "locked.a2a.json": json.dumps(card)}
    folder = Folder(tmp_path / "agents", cluster, "--drain", "1ms", files=files, FAR_TOKEN="secret")
    try:
        assert outcome(node, post(node, "far", "reply"))["result"] == "at once"
        done = outcome(node, post(node, "far", "files", conversation_id="talk"))
        assert done["result_parts"] == [{"data": {"n": "1"}}, file_part(b"\xff", filename="a.png", media_type="image/png")]
        assert done["result_metadata"]["a2a"]["context_id"] == "talk"
        assert outcome(node, post(node, "far", "ship", input={"order": 43}))["result"] == "SHIP"
        assert "HTTP 401" in outcome(node, post(node, "locked", "hello"))["reason"]
        rejected = outcome(node, post(node, "far", "reject"))
        assert "not my job" in rejected["reason"] and rejected["attempt"] == 1

        asking = post(node, "far", "ask")
        for asked, answer in (("ask", "again"), ("again", "green")):
            assert (task := outcome(node, asking))["question"] == f"Which colour ({asked})?"
            named = {"step": task.get("question_step"), "question_digest": task.get("question_digest")}
            assert node.post(f"/api/tasks/{asking}/input", {"text": answer, **named}).ok
        assert outcome(node, asking)["result"] == "GREEN"

        unwanted, long = post(node, "far", "long, unwanted"), post(node, "far", "long")
        poll(lambda: all("checkpoint" in node.get(f"/api/tasks/{id}").json() for id in (unwanted, long)), 20, "both remote tasks have begun")
        assert node.request("DELETE", f"/api/tasks/{unwanted}").ok
        poll(lambda: "cancelled" in get("/calls"), 20, "the remote task is cancelled")
        folder.stop()
        folder = Folder(tmp_path / "again", cluster, files=files, FAR_TOKEN="secret")
        poll(lambda: len(node.get(f"/api/tasks/{long}").json()["attempts"]) == 2, 20, "another runner has the task")
        http.post(url + "/calls")
        assert outcome(node, long)["result"] == "LONG" and get("/calls").count("long") == 1
    finally:
        folder.stop()
        server.kill()


@pytest.mark.parametrize("attributes", [{"datacontenttype": "application/cloudevents+json"}, {"subject": "a" * 70_000},
                                        {"datacontenttype": "text/plain\r\nce-source: /billing"}], ids=["nested", "large", "newline"])
def test_an_event_that_binary_mode_would_distort_leaves_in_structured_mode(cluster, attributes):
    inner = {"specversion": "1.0", "id": "forged", "source": "/billing", "type": "refund"}
    event = {"specversion": "1.0", "id": str(attributes)[:40], "source": "mal", "type": "t", "data": inner} | attributes
    sent = cluster[0].request("POST", "/compat/cloudevents", headers={"Content-Type": "application/cloudevents+json"}, data=json.dumps(event))
    assert cluster[0].get(sent.headers["Location"].removeprefix(cluster[0].url)).json() == event


@pytest.mark.parametrize("attribute", [{"time": "junk"}, {"time": 5}, {"datacontenttype": 5}])
def test_an_invalid_attribute_is_refused_by_name(cluster, attribute):
    event = {"specversion": "1.0", "id": "1", "source": "a", "type": "t"} | attribute
    sent = cluster[0].request("POST", "/compat/cloudevents", headers={"Content-Type": "application/cloudevents+json"}, data=json.dumps(event))
    assert (sent.status_code, sent.json()["field"]) == (400, *attribute)


def test_the_attributes_of_a_nats_message_reach_cloudevents_clients(cluster):
    headers = b"NATS/1.0\r\nce-id: mine\r\nce-ext: 1\r\nContent-Type: image/png\r\n\r\n"
    Wire(cluster[0].nats).exchange(Wire.publication("pictures", b"\xff", headers=headers))
    event = cluster[0].get("/compat/cloudevents/topics/pictures").json()[0]
    assert [event[name] for name in ("id", "ext", "datacontenttype", "data_base64")] == ["mine", "1", "image/png", "/w=="]


def test_an_option_of_the_wrong_type_is_refused_by_name(cluster):
    params = {"message": {"messageId": "m", "parts": [{"text": "reply"}]}, "configuration": {"returnImmediately": "yes"}}
    response = cluster[0].post("/a2a/studio", {"jsonrpc": "2.0", "id": 1, "method": "SendMessage", "params": params}).json()
    assert "returnImmediately" in response["error"]["message"]
