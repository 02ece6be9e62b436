"""The same agent in each framework survives faults on three nodes."""
