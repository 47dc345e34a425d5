"""The everyday workload: what a chat client sends, timed alike on every server."""
