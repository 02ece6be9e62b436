"""The id of a stored response is valid only in its tenant, and does not depend on the provider's key."""

from support.callers import Client, operator_token
from support.cluster import poll
from support.commands import hypha, succeeded
from support.gateways import post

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
    poll(lambda: not operator.ok("GET", "/api/cluster/keys")[0]["missing"], 10, "both nodes have the new key")
    succeeded(hypha("key", "drop", old["id"], *flags))
    assert ada.ok("GET", f"{PATH}/{private}")["id"] == private
    assert create(ada, create(ada, private, a).json()["id"]).ok
