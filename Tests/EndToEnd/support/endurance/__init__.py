"""The parts of cluster/test_endurance.py."""
