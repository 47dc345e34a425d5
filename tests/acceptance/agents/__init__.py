"""Runs real coding agents against Paceline, with the configurations of docs/guides/agents.md."""
