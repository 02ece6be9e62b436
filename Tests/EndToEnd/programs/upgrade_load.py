"""Uses a cluster through the SDK until its standard input closes, and then checks every node. Any failed request ends it.

The arguments are the URLs of the nodes. Each node is the first choice of one client. A round has one order for each client.

Writes do not wait for the slowest node, which an endless load could keep behind for ever. So the program pauses `BURST` rounds after the
latest line of input. It prints its progress, and leaves it to the test to notice a stall.
"""

import asyncio
import collections
import random
import sys
import uuid

import hypha_cluster as hypha

URLS = sys.argv[1:]
BURST = 20
steps = collections.Counter()


def report(*progress):
    print("done:", *progress, flush=True)


def content(number: int) -> bytes:
    return random.Random(number).randbytes(150_000 if number % 4 == 0 else 100)


async def count(name: str, number: int) -> bytes:
    steps[name, number] += 1
    if steps[name, number] == 1:
        report(name, number)
    return content(number)


@hypha.agent(durable=True)
async def packer(number: int) -> bytes:
    return await hypha.step(count, "pack", number)


@hypha.workflow
async def order(number: int) -> bool:
    before = await hypha.step(count, "reserve", number)
    await hypha.sleep(0.2)
    packed = await hypha.call(packer, number)
    return await hypha.receive("go") == number and before == packed == await hypha.step(count, "ship", number)


async def write(client, operator, number: int):
    await client.publish("orders", "placed", [number, "x" * 30_000])
    await client.set_context(str(number), content(number))
    await client.send("bob", number)
    await (await client.chat("desk", join=False)).say(number, to="bob", private=True)
    await operator.request("POST", "/api/accounts/bob/grants", {"id": str(uuid.uuid4()), "amount": 1}, idempotent=True)
    await client.start(order, number, id=f"order-{number}")
    # The other workflows wait until the upgrade is over.
    if number % 2:
        await finish(client, number)
    earlier = random.randrange(number % len(URLS), number + 1, len(URLS))
    assert (await client.get_context(str(earlier))).value == content(earlier)


async def finish(client, number: int):
    await client.send_message(f"order-{number}", number, topic="go")
    assert await client.result(f"order-{number}") is True
    report("order", number)


async def expect(name: str, read, total: int):
    """Waits until `read()` has enough numbers, and asserts that it has each one once."""
    most = idle_reads = 0
    while len(found := await read()) < total and idle_reads < 120:
        idle_reads += 1
        if len(found) > most:
            most, idle_reads = len(found), 0
            report(most, "of", name)
        await asyncio.sleep(0.5)
    wrong = {number: found.count(number) for number in range(total) if found.count(number) != 1}
    assert not wrong, f"{name} has these numbers not exactly once: {wrong}"
    report(name)


async def collect(items, number) -> list[int]:
    return [number(item) async for item in items]


async def check(url: str, total: int):
    async with hypha.AsyncClient([url], agent="bob") as bob:
        await expect(f"the history at {url}", lambda: collect(bob.history("orders"), lambda event: event.data[0]), total)
        await expect(f"the chat at {url}", lambda: collect(bob.paginate("/api/chats/desk/messages"), lambda message: message["content"]), total)
        await expect(f"the list of executions at {url}", lambda: collect(bob.executions(workflow="order", status="completed"),
                                                                       lambda run: int(run.id.removeprefix("order-"))), total)
        assert (await bob.request("GET", "/api/accounts/bob"))["balance"] == total
        for number in range(total):
            assert (await bob.get_context(str(number))).value == content(number)
            report("value", number)


async def main():
    clients = [hypha.AsyncClient(URLS[first:] + URLS[:first], agent="ada") for first in range(len(URLS))]
    ada, bob, operator = clients[0], hypha.AsyncClient(URLS, agent="bob"), hypha.AsyncClient(URLS)
    # Without a cache, each wait ends with a replay of the stored journal.
    worker = hypha.Worker(order, packer, client=hypha.AsyncClient(URLS), cache_size=0)
    serving = asyncio.create_task(worker.serve())
    await ada.register()
    await bob.register()
    await ada.chat("desk", create=True, members=["bob"])
    for client in clients:
        await expect("the list of chats", lambda: collect(client.chats(), lambda _: 0), 1)
    streamed, consumed, mail = [], [], []
    await ada.subscribe("orders", lambda event: streamed.append(event.data[0]))
    (await ada.consume("backlog", "orders", print)).close()
    await asyncio.sleep(1)

    total, lines = 0, asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    line = asyncio.create_task(lines.read(1_000))
    while await line:
        line = asyncio.create_task(lines.read(1_000))
        for _ in range(BURST):
            await asyncio.gather(*(write(client, operator, total + offset) for offset, client in enumerate(clients)))
            total += len(clients)
            report("round", total)
            if line.done():
                break

    async def read_mail():
        mail.extend(message.content for message in await bob.receive(limit=100))
        return mail

    await ada.consume("backlog", "orders", lambda event: consumed.append(event.data[0]), concurrency=8)
    for number in range(0, total, 2):
        await finish(clients[number % len(clients)], number)
    for url in URLS:
        await check(url, total)
    await expect("the mailbox", read_mail, total)
    await expect("the subscription", lambda: asyncio.sleep(0, streamed), total)
    await expect("the backlog", lambda: asyncio.sleep(0, consumed), total)
    assert len(steps) == 3 * total and set(steps.values()) == {1}, f"steps were repeated: {steps.most_common(5)}"
    worker.stop()
    await serving
    print(f"checked {total} orders")


asyncio.run(main())
