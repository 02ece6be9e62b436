"""Runs the README's swarm through a partition, and draws docs/pictures/learning.svg: python -m benchmarks.learning_curve

It needs matplotlib. It also prints the swarm's success rate beside that of each approach.
"""

import tempfile
import time
from pathlib import Path

import matplotlib.pyplot as plt

from support.cluster import ROOT
from support.keyed_cluster import KeyedCluster
from support.readme_swarm import swarm

COLORS = {"day-first": "#1a9e77", "month-first": "#d9822b", "iso": "#7c74d6"}
#: Readable on light and dark backgrounds.
INK = "#848d97"
DURATION_S, PARTITION_S = 45, (15, 30)
#: The choices are counted in a sliding window of this length.
WINDOW_S = 3


def observe() -> tuple[list, list]:
    """Returns the time, approach and outcome of each choice, and the time and ranking of each sample."""
    with tempfile.TemporaryDirectory() as name, KeyedCluster(Path(name)) as cluster:
        client, rankings = cluster.client, []
        with swarm(cluster, ada=0, bob=1, cy=2):
            while not client.rank("dates"):
                time.sleep(0.01)
            start = time.time()
            faults = [(PARTITION_S[0], lambda: cluster.partition([cluster.nodes[2]])), (PARTITION_S[1], cluster.heal)]
            while (now := time.time() - start) < DURATION_S:
                rankings.append((now, {rank.pattern: rank for rank in client.rank("dates")}))
                if faults and now >= faults[0][0]:
                    faults.pop(0)[1]()
                time.sleep(0.25)
        messages = client.chat("lab", join=False).read()
    return [(it.timestamp.timestamp() - start, it.content.split()[0], it.content.endswith("True")) for it in messages], rankings


def draw(choices: list, rankings: list):
    plt.rcParams.update({"svg.fonttype": "none", "font.family": "sans-serif", "font.sans-serif": ["Helvetica", "Arial", "DejaVu Sans"], "font.size": 11})
    plt.rcParams.update(dict.fromkeys(["text.color", "axes.labelcolor", "axes.edgecolor", "xtick.color", "ytick.color"], INK))
    figure, (shares, estimates) = plt.subplots(1, 2, figsize=(9.6, 3), sharey=True, layout="constrained")
    times = [now for now, _ in rankings]
    windows = [[approach for at, approach, _ in choices if now - WINDOW_S < at <= now + 0.1] for now in times]
    for approach, color in COLORS.items():
        shares.plot(times, [100 * window.count(approach) / max(1, len(window)) for window in windows], color=color, label=approach)
        known = [(now, ranks[approach]) for now, ranks in rankings if approach in ranks]
        at, low, rate, high = zip(*((now, 100 * it.success_rate_low, 100 * it.success_rate, 100 * it.success_rate_high) for now, it in known))
        estimates.plot(at, rate, color=color)
        estimates.fill_between(at, low, high, color=color, alpha=0.15, linewidth=0)
    for axes, title in [(shares, "Share of the choices"), (estimates, "Estimated success rate, with its 95 % interval")]:
        axes.axvspan(*PARTITION_S, color=INK, alpha=0.12, linewidth=0)
        axes.text(sum(PARTITION_S) / 2, 105, "partition", ha="center", va="center", fontsize=10)
        axes.set(xlabel="seconds", xlim=(0, DURATION_S), ylim=(0, 110), yticks=range(0, 101, 25))
        axes.set_title(title, loc="left", fontsize=12)
        axes.yaxis.set_major_formatter("{x:.0f} %")
        axes.spines[["top", "right"]].set_visible(False)
    shares.legend(frameon=False, loc="center right")
    figure.savefig(ROOT / "docs/pictures/learning.svg", transparent=True, metadata={"Date": None, "Creator": None})


def main():
    choices, rankings = observe()
    draw(choices, rankings)
    for name in ["swarm", *COLORS]:
        outcomes = [worked for _, approach, worked in choices if name in ("swarm", approach)]
        print(f"{name}: {sum(outcomes)} of {len(outcomes)} right")


if __name__ == "__main__":
    main()
