import pytest

from support.across import Across


@pytest.fixture
def api(three) -> Across:
    return Across(three)
