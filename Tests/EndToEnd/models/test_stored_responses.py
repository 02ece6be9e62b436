"""The id of a stored response or another object is valid only in its tenant, and does not depend on the provider's key."""

from support.callers import Client, operator_token
from support.cluster import poll
from support.commands import hypha, succeeded
from support.gateways import events, post
from support.provider import messages, responses

PATH, TENANTS = "/v1/responses", ("acme", "globex")


def test_a_conversation_stays_in_its_tenant_and_outlives_all_keys(world, gateways, providers, tmp_path):
    key, provider = succeeded(hypha("key", "new")).strip(), providers(stores=True)
    (tmp_path / "key").write_text(key)
    a, b = nodes = world.launch("a b", "--key-file", str(tmp_path / "key"), "--anonymous", "operator")

    def client(subject: str, tenant: str | None = None, role: str = "agent") -> Client:
        made = Client(a, operator_token(key), tenant).at(a).ok("POST", "/api/access/tokens", {"subject": subject, "roles": [role]})
        return Client(a, made["token"]).at(b)

    def start(provider_key: str):
        tokens = {name: client("llm", name, "gateway").token for name in TENANTS}
        return gateways(nodes, providers={"p": {"url": provider.url, "key_env": "KEY"}}, tenants={name: {"token_env": name} for name in TENANTS},
                        links=6, environment={"HYPHA_TOKEN": operator.token, "KEY": provider_key} | tokens)

    def create(caller: Client, previous: str | None = None, node=b):
        return post(node, {"input": "Hi", "previous_response_id": previous}, PATH, caller.token)

    operator = client("root", role="operator")
    for tenant in TENANTS:
        operator.ok("PUT", f"/api/access/tenants/{tenant}")
    ada, colleague, strangers = client("ada", "acme"), client("bob", "acme"), [client("ada", "globex"), client("ada")]
    gateway = start("first-key")
    private = create(ada, node=a).json()["id"]
    [original] = provider.stored
    for stranger in strangers:
        forged = original + create(stranger).json()["id"][len(original):]
        for name in private, original, forged:
            for part in "", "/compact", "/input_tokens":
                assert "this tenant has no such response" in post(b, {"input": "Hi", "previous_response_id": name}, PATH + part, stranger.token).text
            assert stranger.get(f"{PATH}/{name}").status_code == 404
    assert len(provider.seen) == 3 and create(colleague, private).ok and colleague.get(f"{PATH}/{private}").status_code == 404

    gateway.stop()
    start("second-key")
    flags = "--key-file", str(tmp_path / "key"), "--node", a.url
    [old] = operator.ok("GET", "/api/cluster/keys")
    succeeded(hypha("key", "rotate", *flags))
    poll(lambda: not operator.at(a).ok("GET", "/api/cluster/keys")[0]["missing"], 10, "a knows that b has the new key")
    succeeded(hypha("key", "drop", old["id"], *flags))
    assert ada.ok("GET", f"{PATH}/{private}")["id"] == private
    assert create(ada, create(ada, private, a).json()["id"]).ok


def references(name: str) -> list[tuple[str, dict]]:
    """Requests that refer to an object at the provider."""
    def says(part: dict) -> list:
        return [{"role": "user", "content": [part]}]

    file = {"type": "input_file", "file_id": name}
    bodies = [{"conversation": name}, {"conversation": {"id": name}}, {"extra_body": {"conversation": name}}, {"prompt": {"id": name}},
              {"prompt": {"variables": {"metadata": file}}}, {"input": says(file)}, {"input": says({"type": "input_image", "File_ID": name})},
              {"input": [{"type": "item_reference", "id": name}]}, {"input": [{"id": name}]},
              {"input": [{"type": "reasoning", "id": name, "summary": []}]}, {"input": [{"type": "image_generation_call", "id": name}]},
              {"input": [{"type": "mcp_approval_response", "approval_request_id": name, "approve": True}]},
              {"tools": [{"type": "file_search", "vector_store_ids": [name]}]}, {"tools": [{"type": "code_interpreter", "container": name}]},
              {"tools": [{"type": "code_interpreter", "container": {"type": "auto", "file_ids": [name]}}]}]
    return [*((PATH, body) for body in bodies), (PATH + "/input_tokens", {"conversation": name}),
            ("/v1/chat/completions", {"messages": says({"type": "file", "file": {"file_id": name}})}),
            ("/v1/chat/completions", {"messages": [{"role": "assistant", "audio": {"id": name}}]}),
            ("/v1/messages", {"messages": says({"type": "document", "source": {"type": "file", "file_id": name}})}),
            ("/v1/messages", {"container": {"skills": [{"type": "anthropic", "skill_id": "pdf"}, {"type": "custom", "skill_id": name}]}})]


def test_a_tenant_uses_only_its_own_objects_at_a_shared_provider(world, gateways, providers, tmp_path):
    key, provider = succeeded(hypha("key", "new")).strip(), providers(stores=True)
    (tmp_path / "key").write_text(key)
    [node] = world.launch("a", "--key-file", str(tmp_path / "key"), "--anonymous", "operator")

    def token(tenant: str | None, role: str = "agent") -> str:
        return Client(node, operator_token(key), tenant).at(node).ok("POST", "/api/access/tokens", {"subject": role, "roles": [role]})["token"]

    objects, root = {"acme": ["file-acme"], "globex": [], "trusted": ["*"]}, token(None, "operator")
    for tenant in objects:
        Client(node, root).ok("PUT", f"/api/access/tenants/{tenant}")
    gateways([node], providers={"p": provider}, tenants={name: {"token_env": name, "objects": ids} for name, ids in objects.items()},
             links=4, environment={"HYPHA_TOKEN": root} | {name: token(name, "gateway") for name in objects})
    acme, globex, trusted = map(token, objects)
    *stream, last = events(post(node, {"input": "Hi", "stream": True}, PATH, acme, stream=True))
    [item], stored = last["response"]["output"], f"{PATH}/{last['response']['id']}"
    assert {event.get("item_id") or event["item"]["id"] for event in stream[1:]} == {item["id"]}
    assert Client(node, acme).ok("GET", stored)["output"] == [item]
    assert Client(node, acme).get(f"{stored}/input_items?after={item['id']}").ok and provider.seen[-1].path.endswith("?after=i1")
    provider.plan = [lambda request: messages(request.body) | {"container": {"id": "box"}}]
    box = post(node, {"messages": [{"role": "user", "content": "Hi"}], "max_tokens": 9}, "/v1/messages", acme).json()["container"]["id"]

    provider.default = lambda request: responses({"model": "m", "input": "Hi"}, metadata=request.body.get("metadata"))
    for caller, name, original in [(acme, item["id"], "i1"), (acme, box, "box"), *((one, "file-acme", "file-acme") for one in (acme, trusted, root))]:
        for (path, body), (_, wanted) in zip(references(name), references(original)):
            assert post(node, body, path, caller).ok and provider.seen[-1].body == wanted | {"model": "big"}
    before = len(provider.seen)
    for name in item["id"], "i1", box, "file-acme":
        for path, body in references(name):
            assert "tenants.globex.objects" in post(node, body, path, globex).text, body
    assert len(provider.seen) == before

    for caller, name in (acme, item["id"]), (globex, item["id"]), (globex, "i1"):
        assert post(node, {"input": [item | {"id": name}]}, PATH, caller).ok
        assert (provider.seen[-1].body["input"][0]["id"] == "i1") == (caller == acme)
        sealed = {"type": "reasoning", "summary": [], "encrypted_content": "x"}
        assert post(node, {"input": [sealed | {"id": name}]}, PATH, caller).ok
        assert provider.seen[-1].body["input"] == [sealed | ({"id": "i1"} if caller == acme else {})]
    approval = [{"type": "mcp_approval_request", "id": "r", "arguments": "{}"}, {"type": "mcp_approval_response", "approval_request_id": "r"}]
    assert post(node, {"input": approval}, PATH, globex).ok
    asked, approved = provider.seen[-1].body["input"]
    assert asked["id"] == approved["approval_request_id"] != "r"
    own = {"file_id": "file-acme"}
    assert post(node, {"input": "Hi", "metadata": own}, PATH, globex).json()["metadata"] == own, "a repeated id is not signed"
    assert post(node, {"messages": [{"role": "assistant", "content": [{"type": "tool_use", "input": own}]}]}, "/v1/messages", globex).ok
