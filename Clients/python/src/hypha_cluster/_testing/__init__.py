"""The parts of `hypha_cluster.testing` that control durable functions."""
