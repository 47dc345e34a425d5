"""Acceptance run: malformed and abusive requests affect no other client."""
