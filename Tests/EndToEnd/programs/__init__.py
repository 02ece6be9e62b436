"""Scripts that the tests start as processes."""
