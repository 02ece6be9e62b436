import pytest
from hypha_cluster.testing import LocalCluster

pytest.register_assert_rewrite("worlds")


@pytest.fixture(scope="session")
def client(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("node"), size=1) as cluster:
        yield cluster.client
