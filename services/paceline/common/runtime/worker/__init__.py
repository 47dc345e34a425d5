"""Code shared by draft workers and verifiers."""
