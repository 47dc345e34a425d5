"""The prefix cache tiers below an engine's KV pages: host memory, Redis and files."""
