"""What the type checker must infer from the SDK's annotations. It must reject each line that has `type: ignore`."""

from hypha_cluster import AsyncClient, AsyncTask, Client, Retry, Task, agent, call, gather, race, remote, sleep, start, step, workflow
from typing_extensions import assert_type


@agent
def count(text: str, task: Task) -> int:
    return len(text)


@agent(concurrency=2)
async def name(number: int, task: AsyncTask) -> str:
    return str(number)


@workflow
async def both(text: str) -> bool:
    assert_type(await gather(call(count, text), call(name, 1), call(remote(agent="a", returns=float), 1)), tuple[int, str, float])
    await call(count, 1)  # type: ignore
    return True


async def main(client: AsyncClient) -> None:
    assert_type(await client.execute(both, "a"), bool)
    assert_type(Client().execute(both, "a"), bool)
    assert_type(Client().result("e", count), int)
    assert_type(next(Client().approvals()).step, str)
    Client().publish(1, "t")  # type: ignore
    Client().execute(both, 1)  # type: ignore


async def load(order: int) -> str:
    return ""


def pay(order: str, cents: int = 0) -> float:
    return 0


async def operations() -> float:
    order = await step(load, 1, retry=Retry(), timeout=5)
    await step(load, order)  # type: ignore
    await step(pay, 1, name="pay")  # type: ignore
    await step(pay, order, cent=1)  # type: ignore
    len(await (await start(count, order)).result())  # type: ignore
    len((await race(step(load, 1), sleep(1)))[1])  # type: ignore
    return await step(pay, order, cents=1) + step(pay, order, key=1).result()


async def swarm(me: AsyncClient) -> None:
    chat = await me.chat("lab", create=True)
    async with chat.turn():
        await me.report("dates", await me.choose("dates", {"iso": 1}), True, trace="t")
    async for message in chat.follow():
        assert_type(message.sender, str)
    with Client().chat("lab").turn(timeout=5) as turn:
        assert_type(turn.queue, list[str])
    assert_type(next(Client().follow_signals("dates")).signals, list[str])
    Client().reward("dates", "iso", parent=["p"])  # type: ignore
    Client().chat("lab").add("bob", role="boss")  # type: ignore
