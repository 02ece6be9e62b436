"""Records the fixtures of a release, and compares later builds with them. CONTRIBUTING.md has the command."""
