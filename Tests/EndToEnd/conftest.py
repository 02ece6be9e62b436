"""Fixtures that start clusters, and a hook that attaches the nodes' logs to every test failure."""

import gc
import shutil
import signal
import uuid

import pytest

# Failed assertions in helpers show their values too. This must come before the first import of a helper.
pytest.register_assert_rewrite("support")

from support import netns, schemas, selection
from support.cluster import SOAK, SUITE, Cluster

# The helpers that define fixtures. Tests use these fixtures by name, without an import.
pytest_plugins = [
    "support.access", "support.callers", "support.console", "support.disks", "support.gateways", "support.javascript",
    "support.llama", "support.machines", "support.tenants", "support.world",
]

# Collect less often: tests hold thousands of parsed events, which the garbage collector would scan repeatedly.
gc.set_threshold(100_000)

# A shell starts background jobs with SIGINT ignored. Programs that the tests stop with Ctrl-C would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)

# These files are slow, so they start first. Like every file outside SHARED, each runs on a single pytest worker.
LONG = ["test_network_faults.py", "test_reference.py", "test_packages.py", "test_cost.py", "test_stream.py"]
# The tests in these files share no cluster, so pytest may spread them over several workers.
SHARED = [
    "test_soorma_replicas.py", "test_soorma.py", "test_soorma_drain.py", "test_workflow_faults.py", "test_soorma_idle.py",
    "test_durable_kill.py", "test_groups.py", "test_cluster_10k.py", "test_adapters.py", "test_market.py",
    "test_limit_probes.py",
    "test_access_model.py", "test_merging.py", "test_docs.py", "test_nemesis.py",
]


def pytest_addoption(parser):
    parser.addoption("--quick", action="store_true", help="skip the tests in soak_only.txt, as .ci/run does")
    parser.addoption("--slice", type=selection.parse_slice, default="1/1", metavar="K/N", help="run the Kth of N parts of the files")


def pytest_configure(config):
    names = {path.name for path in SUITE.glob("*/test_*.py")}
    if stale := [name for name in LONG + SHARED if name not in names]:
        raise pytest.UsageError(f"LONG or SHARED in conftest.py names test files that do not exist: {', '.join(stale)}")


def pytest_collection_modifyitems(config, items):
    """Applies HYPHA_SOAK, `--quick` and `--slice`. For `--dist loadgroup`, groups the tests that share a cluster."""
    files = set(sorted({item.path for item in items})[config.option.slice])
    skipped = selection.soak_only() if config.option.quick else set()

    def is_selected(item) -> bool:
        file = item.path.relative_to(SUITE).as_posix()
        if item.path not in files or skipped & {file, f"{file}::{item.originalname}", f"{file}::{item.name}"}:
            return False
        return SOAK or not item.get_closest_marker("soak")

    config.hook.pytest_deselected(items=[item for item in items if not is_selected(item)])
    items[:] = filter(is_selected, items)
    order = {name: place for place, name in enumerate(LONG + SHARED)}
    items.sort(key=lambda item: order.get(item.path.name, len(order)))
    for item in items:
        if item.path.name not in SHARED:
            item.add_marker(pytest.mark.xdist_group(item.path.name))


def pytest_collection_finish():
    """Exempts the imported modules from garbage collection. Scanning them would take 0.4 s whenever a cluster stops."""
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="session")
def openapi(tmp_path_factory) -> dict:
    """The nodes' OpenAPI document. Once it is loaded, schemas.py validates all responses against it."""
    cluster = Cluster(1, tmp_path_factory.mktemp("openapi"))
    try:
        document = cluster.start()[0].get("/openapi.json").json()
    finally:
        cluster.stop()
    schemas.watch(document)
    return document


@pytest.fixture(scope="session", autouse=True)
def shared_state_home(tmp_path_factory):
    """Keeps the default data directories of nodes out of the user's home."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(tmp_path_factory.mktemp("state")))
        yield


@pytest.fixture(autouse=True)
def state_home(shared_state_home, tmp_path_factory, monkeypatch):
    """A test that reuses the ports of an earlier one must not find its data."""
    folder = tmp_path_factory.getbasetemp() / f"state-{uuid.uuid4().hex[:8]}"
    monkeypatch.setenv("XDG_STATE_HOME", str(folder))
    yield folder
    shutil.rmtree(folder, ignore_errors=True)


@pytest.fixture(autouse=True)
def responses_match_their_schemas(openapi):
    yield
    found, schemas.violations[:] = schemas.violations[:], []
    assert not found, "\n".join(found)


@pytest.fixture(scope="module")
def three(tmp_path_factory):
    """Three nodes on the loopback with the `fast` profile, shared by the tests of one module."""
    cluster = Cluster(3, tmp_path_factory.mktemp("three"))
    try:
        yield cluster.start()
    finally:
        cluster.stop()


@pytest.fixture(scope="module")
def one(tmp_path_factory):
    """A single node, shared by the tests of one module."""
    cluster = Cluster(1, tmp_path_factory.mktemp("one"))
    try:
        yield cluster.start()[0]
    finally:
        cluster.stop()


@pytest.fixture
def hosts():
    """Three hosts in network namespaces. The test runs in the namespace of their clients."""
    netns.require()
    with netns.Hosts(3) as hosts, hosts.inside_hub():
        yield hosts


@pytest.fixture
def make_cluster(tmp_path):
    """A factory for clusters that stop with the test: `make_cluster(3, profile="lan")`. The caller starts them."""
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
