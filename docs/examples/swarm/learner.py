import asyncio
import random
from pathlib import Path

from hypha_cluster import AsyncClient

from parsers import PARSERS, Parser, is_right

INBOX = Path("inbox")


def next_record(source: str) -> str:
    return random.choice((INBOX / f"{source}.txt").read_text().splitlines())


async def attempt(me: AsyncClient, source: str, record: str, parsers: dict[str, Parser]) -> bool:
    """Parses a record with the approach that the cluster suggests, and reports the outcome."""
    approach = await me.choose(source, parsers)
    worked = await asyncio.to_thread(is_right, parsers[approach], record)
    await me.report(source, approach, worked)
    return worked


async def main() -> None:
    async with AsyncClient(agent="ada") as me:
        for _ in range(3):
            outcomes = [await attempt(me, "boston", next_record("boston"), PARSERS) for _ in range(20)]
            print("".join("+" if worked else "-" for worked in outcomes))


if __name__ == "__main__":
    asyncio.run(main())
