"""A Redis client with strict deadlines, for one server or a Cluster, and a launcher for a local server."""
