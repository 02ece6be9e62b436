"""Measurements and checks that are run by hand: `python -m benchmarks.NAME` in Tests/EndToEnd."""
