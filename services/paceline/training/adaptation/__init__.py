"""Adapts a draft model to its target by low-rank fine-tuning on the target's answers."""
