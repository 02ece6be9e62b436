"""A prompt goes only to a provider of its model, and grants and budgets cover every model that a request names."""

import uuid

import pytest

from support.cluster import free_ports, poll
from support.gateways import HELLO, Gateway, agent_with, anthropic_provider, budget, post, put
from support.provider import message

MESSAGES, RESPONSES = "/v1/messages", "/v1/responses"
TOLD = {"model": "cheap", "max_tokens": 100, "messages": HELLO}
ADVISOR = {"type": "advisor_20260301", "name": "advisor", "model": "dear", "max_uses": 1, "max_tokens": 4_000}
NAMING_DEAR = [
    {"tools": [ADVISOR]}, {"fallbacks": [{"model": "dear"}]}, {"extra_body": {"fallbacks": ["dear"]}},
    {"speculation": {"Draft_Model": "dear"}}, {"tools": [{"type": "vendor:helper", "parameters": {"models": ["dear"]}}]},
    {"messages": [*HELLO, {"role": "system", "content": [{"type": "tool_addition", "tool": {"type": "tool_definition", "definition": ADVISOR}}]}]},
]


@pytest.fixture
def without_routes(tmp_path):
    """Starts gateways whose files have only providers."""
    started = []
    yield lambda node, **providers: started.append(Gateway(tmp_path, [node], {"providers": providers}))
    for gateway in started:
        gateway.stop()


def route(node, model: str) -> str | int:
    response = post(node, {"model": model})
    return response.headers.get("Hypha-Route", response.status_code)


def test_without_routes_a_provider_gets_only_the_models_that_it_lists(make_cluster, without_routes, providers):
    [node] = make_cluster(1).start()
    first, second = providers(models=["large-20260101"]), providers(models=["small"])
    without_routes(node, first={"url": first.url})
    assert route(node, "llama") == 404 and "first/llama" in post(node, {"model": "llama"}).text and not first.seen
    without_routes(node, empty={"url": providers(models=[]).url}, second={"url": second.url})
    assert [route(node, name) for name in ("large", "small", "llama", "first/new")] == ["first/large", "second/small", 404, "first/new"]
    without_routes(node, deployment={"url": providers(models=[]).url})
    assert route(node, "any") == "deployment/any"


def test_a_wildcard_takes_no_unlisted_name_while_a_local_server_is_down(make_cluster, gateways, providers):
    [node] = make_cluster(1).start()
    hosted, port = providers(models=["large"]), free_ports(1)
    gateways([node], providers={"hosted": hosted, "local": {"kind": "ollama", "url": f"http://127.0.0.1:{port}/v1"}}, models={"*": "hosted/*"})
    assert route(node, "llama") == 503 and not hosted.seen
    assert route(node, "large") == "hosted/large"
    providers(models=["llama"], port=port)
    poll(lambda: route(node, "llama") == "local/llama", 20, "the local server is found")
    assert route(node, "alias") == "hosted/alias"


def test_grants_cover_a_model_in_any_field(secured, gateways, providers):
    cluster, provider = secured(), providers(default=message([]))
    gateways(cluster, providers={"p": anthropic_provider(provider)}, models={"cheap": "p/cheap", "dear": "p/dear"},
             environment={"HYPHA_TOKEN": cluster.operator.token})

    def status(client, fields: dict) -> int:
        return post(cluster[0], TOLD | fields, MESSAGES, client.token).status_code

    limited = cluster.client("intern", "act agent intern", "use model cheap")
    denied = cluster.client("guest", "act agent guest", "use model >", "not use model dear")
    for fields in NAMING_DEAR:
        assert status(limited, fields) == status(denied, fields) == 403 and not provider.seen, fields
    for fields in {"fallbacks": [{"model": "unrouted"}]}, {"fallbacks": "default"}:
        assert status(cluster.operator, fields) == 400 and not provider.seen
    assert {status(cluster.operator, fields) for fields in NAMING_DEAR} == {200}
    car = {"model": "dear"}
    own_data = {"metadata": car, "tools": [{"name": "sell", "input_schema": {"properties": {"model": {"type": "string"}}}}],
                "messages": [*HELLO, {"role": "assistant", "content": [{"type": "tool_use", "id": "a", "name": "sell", "input": car}]}]}
    assert status(limited, own_data) == 200


@pytest.mark.parametrize("fields", NAMING_DEAR[:2], ids=["advisor", "fallback"])
def test_each_model_is_reserved_and_charged_at_its_own_price(make_cluster, gateways, providers, fields):
    [node] = make_cluster(1).start()
    parts = [{"model": "cheap", "input_tokens": 7, "output_tokens": 4}, {"model": "dear-20260101", "input_tokens": 100, "output_tokens": 100}]
    provider = providers(default=message([], iterations=parts))
    gateways([node], providers={"p": anthropic_provider(provider) | {"context_tokens": 10_000}}, models={"*": "p/*"})
    put(node, "/api/prices/cheap", input=1)

    def call(agent: str):
        return post(node, TOLD | fields, MESSAGES, f"hypha:{agent}")

    assert "has no price" in call(rich := agent_with(node, usd=100)).text
    put(node, "/api/prices/dear", input=1_000)
    assert call(agent_with(node, usd=0.1)).status_code == 429 and not provider.seen
    assert call(rich).ok
    assert poll(lambda: budget(node, rich)["usd_spent"], 10, "the call is charged") == pytest.approx(0.200011, abs=2e-6)
    costs = node.get("/api/costs/summary").json()["by_model"]
    assert (costs["cheap"]["tokens"], costs["dear"]["tokens"]) == (11, 200)


def test_a_translation_refuses_a_tool_that_it_cannot_offer(one, gateways, providers):
    provider, name = providers(), str(uuid.uuid4())
    chat = {"url": provider.url, "dialects": ["chat"]}
    gateways([one], providers={"strict": chat, "lenient": chat | {"optional_tools": ["web_search"]}}, models={"m": "strict/big", name: "lenient/big"})
    function = {"type": "function", "name": "f"}
    asked = {"input": "x", "tools": [function, {"type": "web_search"}]}
    for path, body, field in [
        (RESPONSES, asked, "tools[1].type"), (RESPONSES, asked | {"tools": [function, {"type": "image_generation"}]}, "tools[1].type"),
        (RESPONSES, {"input": "x", "plugins": [{"id": "web"}]}, "plugins"), (RESPONSES, {"input": "x", "extra_body": {"tools": [function]}}, "extra_body"),
        (MESSAGES, TOLD | {"model": "m", "tools": [{"name": "f"}, ADVISOR]}, "tools[1].type"),
    ]:
        refusal = post(one, body, path)
        assert refusal.status_code == 400 and field in refusal.text and not provider.seen, body
    assert post(one, asked | {"model": name}, RESPONSES).headers["Hypha-Dropped"] == "tools[].web_search"
