"""Features that span services, tested with real routers, verifiers and draft workers in one process."""
