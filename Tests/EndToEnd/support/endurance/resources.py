"""Samples the memory, the disk and the descriptors of the nodes, and compares the two last quarters of a run."""

import json
import statistics
from pathlib import Path

from support.endurance.site import Site
from support.machines import Machine
from support.memory import disk_bytes, open_descriptors, resident_bytes

MIB = 1 << 20
# The growth of a median that counts as level: a share of the earlier one, plus an amount.
TOLERANCES = {"rss": (0.05, 2 * MIB), "disk": (0.05, 2 * MIB), "log and snapshots": (0.15, 2 * MIB), "descriptors": (0.05, 3)}
# These figures are printed too, because they help to explain any growth.
GAUGES = ["archive_bytes", "blobs_bytes", "documents_bytes", "documents", "tombstones", "operations", "log_remembered"]
# For each limit, a metric that is zero until the limit has an effect.
LIMIT_METRICS = {"--log-bytes": "log_dropped_total", "--log-bytes, for pending events": "pinned_bytes", "--history-bytes": "archive_dropped_total",
                 "--blob-grace": "blobs_collected_total"}


def measure(node: Machine) -> dict[str, float]:
    lines = (line.rsplit(" ", 1) for line in node.request("GET", "/metrics").text.splitlines() if line.startswith("hypha_"))
    metrics = {name.removeprefix("hypha_"): float(value) for name, value in lines if "{" not in name}
    parts = disk_bytes(node.data / "history") + disk_bytes(node.data / "blobs")
    disk = disk_bytes(node.data)
    return metrics | {"rss": resident_bytes(node.pid), "disk": disk, "log and snapshots": disk - parts, "descriptors": open_descriptors(node.pid)}


class Resources:
    """The samples are also appended to `file`, with all metrics that have no labels."""

    def __init__(self, site: Site, file: Path):
        self.nodes, self.plan, self.file = site.nodes, site.plan, file
        self.spared = self.nodes[self.plan.spared]
        self.samples: list[dict] = []

    def sample(self, now: float):
        taken = [{"at": now, "node": node.name} | measure(node) for node in self.nodes]
        self.samples += taken
        with open(self.file, "a") as file:
            file.writelines(json.dumps(sample) + "\n" for sample in taken)

    def values(self, node: Machine, name: str, *quarters: int) -> list[float]:
        return [sample[name] for sample in self.samples if sample["node"] == node.name and sample["at"] * 4 // self.plan.seconds + 1 in quarters]

    def reached_limits(self) -> set[str]:
        """The limits that have had an effect in the first half."""
        return {limit for limit, metric in LIMIT_METRICS.items() if any(self.values(self.spared, metric, 1, 2))}

    def compare(self) -> list[str]:
        """Prints the median of each quarter, and returns the figures that have grown from the third to the fourth.

        A restart resets the memory and the connections of a node, so those may also grow to the level of the node that is never killed.
        """
        def median(node: Machine, name: str, quarter: int) -> float:
            return statistics.median(self.values(node, name, quarter) or [float("nan")])

        grown = []
        print(f"\n{'median':<26}", *(f"{f'quarter {quarter}':>13}" for quarter in range(1, 5)), f"{'allowed':>13}")
        for name in [*TOLERANCES, *GAUGES]:
            for node in self.nodes:
                medians, verdict = [median(node, name, quarter) for quarter in range(1, 5)], ""
                if name in TOLERANCES:
                    share, amount = TOLERANCES[name]
                    allowed = max(medians[2], median(self.spared, name, 3) if name in ("rss", "descriptors") else 0) * (1 + share) + amount
                    verdict = f"{allowed:>13,.0f}"
                    # A quarter without samples fails too.
                    if not medians[3] <= allowed:
                        grown.append(f"{name} at {node.name}")
                        verdict += " grows"
                print(f"{name:<22}{node.name}{'*' if node is self.spared else ' '} ", *(f"{value:>13,.0f}" for value in medians), verdict)
        print("* never killed")
        return grown
