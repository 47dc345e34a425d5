"""Acceptance run: no response is lost while processes are killed, paused and drained."""
