"""Fixtures that pytest loads in every project that has this package installed."""

from collections.abc import Generator, Iterator
from pathlib import Path

import pytest

from .testing import LocalCluster


@pytest.fixture
def hypha_node(tmp_path: Path) -> Iterator[LocalCluster]:
    """A new Hypha cluster of one node."""
    with LocalCluster(tmp_path / "hypha-node", size=1) as cluster:
        yield cluster


@pytest.fixture
def hypha_cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    """A new Hypha cluster of three nodes, which a test can kill and partition."""
    with LocalCluster(tmp_path / "hypha-cluster", size=3) as cluster:
        yield cluster


def _clusters(item: pytest.Item) -> list[LocalCluster]:
    return [value for value in getattr(item, "funcargs", {}).values() if isinstance(value, LocalCluster)]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, None, None]:
    """Fails a test whose planned crash has not happened."""
    yield
    for cluster in _clusters(item):
        cluster._crashes.verify()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Adds the ends of the nodes' logs to the report of a failed test."""
    report = yield
    for cluster in _clusters(item) if report.failed else ():
        for node in cluster.nodes:
            report.sections.append((f"Hypha {node.name}", node.log.read_text()[-2000:]))
    return report
