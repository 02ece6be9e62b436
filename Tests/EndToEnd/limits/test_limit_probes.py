"""Every row of docs/reference/limits.md that a client can reach, tested at its limit with subscribers attached.

The probes are in support/probes. The slow ones run in `.ci/soak limits`, which also measures them.
"""

import pytest

from support.probes import PROBES, UNREACHABLE, documented_rows, running


def test_every_row_has_a_probe_or_a_reason_why_no_client_can_reach_it():
    documented, probed = set(documented_rows()), {row for probe in PROBES for row in probe.rows}
    assert sorted(documented - probed - UNREACHABLE.keys()) == [], "add a probe for these rows to probes/"
    assert sorted((probed | UNREACHABLE.keys()) - documented) == [], "these rows are no longer in limits.md"
    assert sorted(probed & UNREACHABLE.keys()) == [], "these rows have a probe, so they are reachable"


@pytest.mark.parametrize("probe", [probe for probe in PROBES if not probe.slow], ids=lambda probe: probe.name)
def test_limit(probe, tmp_path):
    with running(probe, tmp_path) as target:
        probe.run(target)
        target.finish()
