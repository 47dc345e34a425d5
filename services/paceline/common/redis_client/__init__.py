"""Redis access with strict deadlines on top of redis-py, and a launcher for a local server."""
