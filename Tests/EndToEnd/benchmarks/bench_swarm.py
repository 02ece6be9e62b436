"""Measures the success rate of the swarm in docs/examples/swarm: `python -m benchmarks.bench_swarm [RUNS]`.

In each run, three agents on three new nodes parse 1,000 records of each source, and start without any knowledge. In the second
scenario, `boston` changes its format halfway. Each fixed parser gets the same records. "Best possible" knows in advance which
parser is best for each source and half. A record counts only if its date is right, which is stricter than the agents' own check.
"""

import asyncio
import contextlib
import importlib
import json
import random
import statistics
import sys
import tempfile
from collections import defaultdict
from dataclasses import dataclass
from datetime import date, timedelta
from pathlib import Path

from hypha_cluster import AsyncClient

from support.cluster import ROOT, Cluster

sys.path.insert(0, str(ROOT / "docs/examples/swarm"))
feed, learner = map(importlib.import_module, ["feed", "learner"])
PARSERS = learner.PARSERS
RECORDS_PER_HALF = 500
SCENARIOS = {"steady": {}, "boston changes": {"boston": ["%d/%m/%Y"]}}


@dataclass
class Item:
    source: str
    half: int
    record: str
    answer: date

    def is_solved_by(self, parser) -> bool:
        try:
            return parser(self.record.partition(" ")[2]).date() == self.answer
        except ValueError:
            return False


def make_items(changes: dict[str, list[str]], seed: int) -> list[Item]:
    generator, items = random.Random(seed), []
    for half, sources in enumerate([feed.SOURCES, feed.SOURCES | changes]):
        years = {source: feed.records(formats) for source, formats in sources.items()}
        for _ in range(RECORDS_PER_HALF):
            for source, records in years.items():
                day = generator.randrange(len(records))
                items.append(Item(source, half, records[day], date(2026, 1, 1) + timedelta(days=day)))
    return items


def best_possible(items: list[Item]) -> int:
    groups = defaultdict(list)
    for item in items:
        groups[item.source, item.half].append(item)
    return sum(max(sum(item.is_solved_by(parser) for item in group) for parser in PARSERS.values()) for group in groups.values())


async def run_swarm(cluster: Cluster, items: list[Item]) -> int:
    """The agents work concurrently, and each takes the next item. Returns the number of right dates."""
    remaining = iter(items)

    async def run_agent(name: str, url: str) -> int:
        used = []

        def traced(parser):
            def parse(text: str):
                used.append(parser)
                return parser(text)
            return parse

        parsers, solved = {name: traced(parser) for name, parser in PARSERS.items()}, 0
        async with AsyncClient(url, agent=name) as me:
            for item in remaining:
                await learner.attempt(me, item.source, item.record, parsers)
                solved += item.is_solved_by(used.pop())
        return solved

    return sum(await asyncio.gather(*(run_agent(name, node.url) for name, node in zip(["ada", "bob", "cy"], cluster))))


def measure(items: list[Item]) -> dict[str, float]:
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as cleanup:
        cluster = Cluster(3, Path(directory))
        cleanup.callback(cluster.stop)
        solved = {"swarm": asyncio.run(run_swarm(cluster.start(), items)), "best possible": best_possible(items)}
    solved |= {name: sum(item.is_solved_by(parser) for item in items) for name, parser in PARSERS.items()}
    return {name: 100 * count / len(items) for name, count in solved.items()}


if __name__ == "__main__":
    for scenario, changes in SCENARIOS.items():
        runs = [measure(make_items(changes, seed)) for seed in range(int(sys.argv[1]) if sys.argv[1:] else 3)]
        means = {name: round(statistics.mean(run[name] for run in runs), 1) for name in runs[0]}
        print(json.dumps({"scenario": scenario, "percent": means, "swarm_runs": [round(run["swarm"], 1) for run in runs]}), flush=True)
