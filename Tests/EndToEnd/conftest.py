"""Fixtures: clusters of real processes, and their logs beside every failure."""

import gc

import pytest

import netns
import schemas
from cluster import SOAK, Cluster

# Tests hold many thousands of parsed events, and the garbage collector would go through them again and again.
gc.set_threshold(100_000)

# What takes long begins first. Of these files each stays with one worker, like all others that are not named here.
LONG = ["test_network_faults.py", "test_reference.py", "test_packages.py", "test_cost.py", "test_stream.py"]
# Here each test makes what it needs, so several workers may share a file.
SHARED = [
    "test_soorma_replicas.py", "test_soorma.py", "test_soorma_drain.py", "test_workflow_faults.py", "test_soorma_idle.py",
    "test_budget_partition.py", "test_durable_kill.py", "test_groups.py", "test_cluster_10k.py", "test_adapters.py", "test_market.py",
    "test_limit_probes.py",
    "test_access_model.py", "test_merging.py", "test_docs.py",
]


def pytest_collection_modifyitems(config, items):
    """Deselects the `soak` tests unless HYPHA_SOAK=1. For `--dist loadgroup`, groups the tests that share a cluster."""
    if not SOAK:
        config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("soak")])
        items[:] = [item for item in items if not item.get_closest_marker("soak")]
    order = {name: place for place, name in enumerate(LONG + SHARED)}
    items.sort(key=lambda item: order.get(item.path.name, len(order)))
    for item in items:
        if item.path.name not in SHARED:
            item.add_marker(pytest.mark.xdist_group(item.path.name))


@pytest.fixture(scope="session")
def openapi(tmp_path_factory) -> dict:
    """The nodes' description of their API. All later responses are checked against it."""
    cluster = Cluster(1, tmp_path_factory.mktemp("openapi"))
    try:
        document = cluster.start()[0].get("/openapi.json").json()
    finally:
        cluster.stop()
    schemas.watch(document)
    return document


@pytest.fixture(autouse=True)
def responses_match_their_schemas(openapi):
    yield
    found, schemas.violations[:] = schemas.violations[:], []
    assert not found, "\n".join(found)


@pytest.fixture(scope="module")
def three(tmp_path_factory):
    """Three peers on the loopback under the fast profile, shared by the tests of one module."""
    cluster = Cluster(3, tmp_path_factory.mktemp("three"))
    try:
        yield cluster.start()
    finally:
        cluster.stop()


@pytest.fixture(scope="module")
def one(tmp_path_factory):
    """A lone peer, shared by the tests of one module."""
    cluster = Cluster(1, tmp_path_factory.mktemp("one"))
    try:
        yield cluster.start()[0]
    finally:
        cluster.stop()


@pytest.fixture
def hosts():
    """Three test hosts; the test itself is where their clients are."""
    netns.require()
    with netns.Hosts(3) as hosts, hosts.inside_hub():
        yield hosts


@pytest.fixture
def make_cluster(tmp_path):
    """Makes clusters that end with the test: `make_cluster(3, profile="lan")`, not started yet."""
    made = []

    def make(size: int, **options) -> Cluster:
        directory = tmp_path / f"cluster{len(made)}"
        directory.mkdir()
        made.append(Cluster(size, directory, **options))
        return made[-1]

    yield make
    for cluster in made:
        cluster.stop()


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport(item, call):
    outcome = yield
    report = outcome.get_result()
    if report.failed:
        for cluster in Cluster.live:
            for node in cluster:
                state = "running" if node.running else f"exit {node.child and node.child.returncode}"
                report.sections.append((f"log of {node.name} ({state}), {node.log_path}", node.log()))
