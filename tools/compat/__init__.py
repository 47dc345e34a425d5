"""Records the public surface of a release, for the compatibility tests in tests/compat."""
