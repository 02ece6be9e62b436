"""An agent's token: its renewal, its model key, and the grants that `hypha run` gives it."""

import json
import time

import pytest

from support.callers import Client, operator_token
from support.cluster import poll
from support.commands import hypha, succeeded
from support.folders import Folder
from support.provider import Provider

RENEW = "/api/access/me/renew"


def in_seconds(seconds: float) -> int:
    return int((time.time() + seconds) * 1_000)


def test_a_line_break_after_the_key_is_ignored(shared):
    Client(shared[0], operator_token(shared.key + "\n")).ok("GET", "/api/access/tokens")


def test_a_token_that_its_holder_renews_outlives_its_first_expiry(shared):
    expiry = in_seconds(3)
    ada, idle = (shared.client(name, "read topic a", expires_at=expiry) for name in ("ada", "idle"))
    poll(lambda: ada.ok("POST", RENEW) and idle.get("/api/access/me").status_code == 401, 10, "the other token expires", every=0.3)
    assert ada.ok("GET", "/api/access/me")["grants"] == ["read topic a"]
    idle.denied("POST", RENEW)
    assert ("token.renewed", "ada") in [(found["type"], found["source"]) for found in shared.operator.events("hypha.audit")]


def test_a_renewal_neither_widens_a_token_nor_overrules_an_operator(shared):
    ada = shared.client("ada", expires_at=in_seconds(3_600))
    assert "is valid until" in succeeded(hypha("token", "renew", "--node", shared.url(0), HYPHA_TOKEN=ada.token))
    for wider in ({"roles": ["operator"]}, {"expires_at": in_seconds(9_999)}):
        assert ada.request("POST", RENEW, wider).status_code == 400
    renewed = ada.ok("POST", RENEW)["expires_at"]
    assert shared.operator.ok("PATCH", f"/api/access/tokens/{ada.token_id}", {"expires_at": in_seconds(60)})["expires_at"] < renewed
    ada.denied("POST", RENEW)
    shared.revoke(revoked := shared.client("bob", expires_at=in_seconds(3_600)))
    revoked.denied("POST", RENEW)
    final = hypha("token", "create", "cy", "--for", "1h", "--no-renewal", "--node", shared.url(0), HYPHA_KEY=shared.key)
    Client(shared[0], succeeded(final).strip()).denied("POST", RENEW)


def assert_only_calls_models(node, key: str):
    Client(node, key).ok("GET", "/v1/models")
    thief = Client(node, key.partition("+")[0])
    for method, path in [("PUT", "/api/context/global/x"), ("POST", "/api/tasks/claim"), ("POST", RENEW)]:
        thief.denied(method, path, {"value": 1} if method == "PUT" else {})
    assert "valid only for" in thief.request("POST", "/mcp", {"jsonrpc": "2.0", "id": 1, "method": "tools/list"}).text
    thief.denied("GET", "/api/access/me")


@pytest.mark.parametrize("role", ["agent", "operator"])
def test_a_model_key_only_calls_models_and_ends_with_its_token(shared, role):
    made = shared.operator.ok("POST", "/api/access/tokens", {"subject": "ada", "roles": [role]})
    assert_only_calls_models(shared[0], made["model_key"])
    with shared.client("ada").socket() as socket:
        assert socket.command({"type": "authenticate", "token": made["model_key"]})["type"] == "error"
    shared.operator.ok("DELETE", f"/api/access/tokens/{made['id']}")
    Client(shared[0], made["model_key"]).denied("GET", "/v1/models")


@pytest.fixture
def run(tmp_path_factory, shared):
    folders = []

    def start(files: dict[str, str], *flags: str) -> Folder:
        folders.append(Folder(tmp_path_factory.mktemp("run") / "agents", shared, *flags, files=files, HYPHA_TOKEN=shared.operator.token))
        return folders[-1]

    yield start
    for folder in folders:
        folder.stop()
        print(folder.log.read_text()[-3000:])


def test_an_agent_has_only_the_grants_that_its_file_declares(shared, run):
    folder = run({"who": "#!/bin/sh\necho $HYPHA_TOKEN"}, "--can", "read topic news")
    first = Client(shared[0], folder.ask(shared[0], "who", None))
    assert "# hypha: can=" in first.request("PUT", "/api/context/global/x", {"value": 1}).text
    first.denied("GET", "/api/executions")
    first.denied("POST", "/api/agents/who/execute?wait_ms=0", {})
    first.denied("POST", RENEW)
    first.ok("PUT", "/api/context/agent.who/x", {"value": 1})
    first.events("news")
    folder.add("who", "#!/bin/sh\n# hypha: role=reader can=write context global\necho $HYPHA_TOKEN")
    token = poll(lambda: (found := folder.ask(shared[0], "who", None)) != first.token and found, 20, "it has a new token", every=0.3)
    Client(shared[0], token).ok("PUT", "/api/context/global/x", {"value": 1})
    Client(shared[0], token).ok("GET", "/api/executions")
    poll(lambda: first.get("/api/access/me").status_code == 401, 20, "the old token expires", every=0.3)


SWARM_MEMBER = """
    # hypha: scopes=dates chats=lab
    # hypha: can=work capability dates
    import os
    from hypha_cluster import APIError, Client, agent

    @agent
    def learner(_: object) -> dict:
        with Client() as me:
            me.register(capabilities=["dates"])
            chat = me.chat("lab", create=True)
            approach = me.choose("dates", ["iso"])
            me.report("dates", approach, True)
            with chat.turn():
                chat.say(approach)
            chat.mark_read()
            refusals = []
            for forbidden in (lambda: me.report("other", "iso", True), lambda: me.rank("other"), lambda: me.chat("other", create=True)):
                try:
                    forbidden()
                except APIError as error:
                    refusals.append(str(error))
            return {"said": [chat.read()[0].content, next(chat.follow(last=1)).content], "best": me.rank("dates")[0].pattern,
                    "found": [found.agent_id for found in me.find_agents(capability="dates")],
                    "present": [member.present for member in chat.members()], "refusals": refusals, "token": os.environ["HYPHA_TOKEN"]}
    """


def test_one_line_gives_a_file_its_scopes_and_chats(shared, run):
    result = run({"learner.py": SWARM_MEMBER}).ask(shared[0], "learner", None, wait_ms=30_000)
    assert (result["said"], result["best"], result["found"], result["present"]) == (["iso", "iso"], "iso", ["learner"], [True])
    for refusal, grant in zip(result["refusals"], ["write scope other", "read scope other", "write chat other"], strict=True):
        assert grant in refusal and "# hypha: scopes=" in refusal and "chats=" in refusal
    member = Client(shared[0], result["token"])
    member.denied("PUT", "/api/context/global/x", {"value": 1})
    member.denied("POST", "/api/events", {"topic": "dates", "type": "t", "source": "learner"})


def test_a_script_uses_the_commands_as_its_agent_and_in_the_trace_of_its_task(shared, run):
    folder = run({"script": """
        #!/bin/sh -e
        # hypha: scopes=sums chats=desk
        hypha signal report sums "$(hypha signal choose sums long)" success >&2
        hypha chat join desk --create >&2
        hypha chat say desk done --turn "$(hypha chat take-turn desk)" --json
        hypha chat pass-turn desk >&2
        """})
    assert folder.ask(shared[0], "script", None)["from"] == "script"
    trace = "4bf92f3577b34da6a3ce929d0e0e4736"
    traced = shared.operator.ok("POST", "/api/agents/script/execute?wait_ms=30000", {"input": 1}, {"traceparent": f"00-{trace}-00f067aa0ba902b7-01"})
    assert trace in traced["output"]["traceparent"]


def test_a_powerhouse_class_needs_no_settings(shared, run):
    folder = run({"scout.py": """
        from core.base_agent import BaseAgent

        class Scout(BaseAgent):
            def execute(self, context):
                self.set_state("seen", "scout" not in self.find_agents())
                self.send_message("scout", "notification", "hello")
                return {"seen": self.get_state("seen"), "mail": len(self.get_messages())}
        """})
    assert folder.ask(shared[0], "scout", "look") == {"seen": True, "mail": 1}


REFUND = """
    from hypha_cluster import agent, approve, call, remote, workflow

    @agent
    def pay(amount):
        return f"paid {amount}"

    @workflow
    async def transfer(amount):
        return await call(pay, amount)

    @workflow
    async def refund(amount):
        if amount is None:
            return await call(remote(agent="shell"), "id")
        await approve("Pay?", by=["ann"])
        return await call(transfer, amount)
    """


def test_a_code_workflow_calls_the_agents_of_its_file_and_survives_a_new_runner(shared, run):
    first, operator = run({"refunds.py": REFUND}), shared.operator
    shop = shared.client("shop", "write task refund", "read task refund")
    poll(lambda: shop.get("/api/workflows/refund").ok, 30, "the workflow is stored")
    assert "`write agent shell`" in shop.ok("POST", "/api/workflows/refund/execute?wait_ms=8000", {})["error"]["message"]
    execution = shop.ok("POST", "/api/workflows/refund/execute?wait_ms=0", {"input": 5})["id"]
    [asked] = poll(lambda: operator.ok("GET", "/api/approvals"), 20, "it asks")
    first.stop()
    run({"refunds.py": REFUND}, "--can", "read topic news")
    shared.client("ann").ok("POST", f"/api/executions/{asked['execution_id']}/steps/call/answer", {"approved": True})
    poll(lambda: shop.ok("GET", f"/api/executions/{execution}")["output"] == "paid 5", 40, "it ends", every=0.2)
    [payment] = operator.ok("GET", "/api/executions?agent_id=pay")[:1]
    shared.client("mallory").denied("POST", f"/api/executions/{payment['id']}/fork", {"from": "call"})


@pytest.mark.parametrize("flags", [(), ("--env", "HYPHA_TOKEN")], ids=["own-token", "shared-token"])
def test_the_sdk_of_a_vendor_gets_no_token_of_the_cluster(shared, run, flags):
    provider = Provider()
    gateway = {"providers": {"p": {"url": provider.url}}, "models": {"*": ["p/*"]}}
    folder = run({"llm.json": json.dumps(gateway), "helpers.py": """
        import os, httpx
        from hypha_cluster import agent

        client = httpx.Client()

        def post(url, key):
            body = {"model": "m", "messages": [{"role": "user", "content": "hi"}]}
            return client.post(url + "/chat/completions", json=body, headers={"Authorization": f"Bearer {key}"}).raise_for_status()

        @agent
        def helper(vendor, task):
            keys = [os.environ["OPENAI_API_KEY"], os.environ["ANTHROPIC_API_KEY"], task.model_options()["api_key"]]
            for key in keys:
                post(os.environ["OPENAI_BASE_URL"], key)
            return keys + [post(vendor, key).request.headers["Authorization"].split()[1] for key in keys]
        """}, *flags)
    keys = folder.ask(shared[0], "helper", provider.url)
    provider.stop()
    credentials = [key.partition("+")[0] for key in keys if "+" in key]
    assert len(credentials) == (4 if flags else 6)
    for credential in credentials:
        assert_only_calls_models(shared[0], credential)


def test_a_runner_renews_its_token_and_exits_when_that_is_revoked(shared, tmp_path):
    deployer = shared.client("deployer", role="operator", expires_at=in_seconds(10))
    folder = Folder(tmp_path / "agents", shared, "--drain", "1s", files={"one": "#!/bin/sh\necho 1"}, HYPHA_TOKEN=deployer.token)

    def renewals() -> int:
        return sum(found["type"] == "token.renewed" and found["data"]["id"] == deployer.token_id for found in shared.operator.events("hypha.audit"))

    try:
        poll(lambda: renewals() >= 2, 15, "it renews its token twice", every=0.3)
        shared.revoke(deployer)
        assert folder.process.wait(40) > 0
        assert "refuses the runner's credential (the token was revoked)" in folder.log.read_text()
    finally:
        folder.process.kill()


def test_a_code_workflow_may_not_call_the_agents_that_it_has_not_imported(shared, run):
    def agents(*names: str) -> str:
        return "from hypha_cluster import agent, call\n" + "".join(f"@agent\ndef {name}(x): ...\n" for name in names)

    steps = agents("named", "listed", "helped", "extra") + "ALL = [listed]\ndef helper(xs): return [call(helped, x) for x in xs]"
    run({"steps.py": steps, "more.py": agents("dotted"), "flow.py": """
        import more
        from hypha_cluster import workflow
        from steps import ALL, helper, named

        @workflow
        async def picky(x): ...
        """})
    [token] = poll(lambda: [it for it in shared.operator.ok("GET", "/api/access/tokens") if it["subject"] == "picky"], 30, "it has a token")
    callable_agents = {grant.split()[2] for grant in token["grants"] if grant.startswith("write agent ")}
    assert callable_agents == {"{me}", "named", "listed", "helped", "dotted"}
