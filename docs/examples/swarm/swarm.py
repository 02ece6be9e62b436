import asyncio
import contextlib
import os

from hypha_cluster import AsyncClient

from learner import INBOX, attempt, next_record
from parsers import PARSERS, Parser
from reporter import Reporter

NODES = os.environ.get("HYPHA_NODES", "http://127.0.0.1:5000,http://127.0.0.1:5001,http://127.0.0.1:5002").split(",")


async def run_agent(name: str, nodes: list[str], parsers: dict[str, Parser], files: str) -> None:
    async with AsyncClient(nodes, agent=name) as me:
        await me.register(capabilities=["dates"])
        reporter = Reporter(await me.chat("dates", create=True))
        while True:
            for source in [path.stem for path in INBOX.glob(files)]:
                for _ in range(3):
                    await attempt(me, source, next_record(source), parsers)
                await reporter.review(source, await me.rank(source))
            await asyncio.sleep(0.5)


async def run_swarm(parsers: dict[str, Parser], files: str) -> None:
    agents = []
    for index, name in enumerate(["ada", "bob", "cy"]):
        # Each agent starts at a different node, and fails over to the later ones.
        nodes = NODES[index:]
        agents.append(run_agent(name, nodes, parsers, files))
    await asyncio.gather(*agents)


if __name__ == "__main__":
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(run_swarm(PARSERS, "*.txt"))
