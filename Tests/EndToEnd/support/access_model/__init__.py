"""The parts of test_access_model.py, which explains how they work together."""
