"""The router's sans-I/O core: the state machine that drafts, verifies and commits for every session."""
