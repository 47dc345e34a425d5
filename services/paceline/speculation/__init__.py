"""Speculation policy: what drafts cost, what they gain, and which are drafted and verified. No I/O."""
