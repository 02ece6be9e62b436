"""The parts of test_nemesis.py, which explains how they work together."""
