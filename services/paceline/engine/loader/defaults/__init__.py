"""A model's defaults for generation: sampling, suppressed tokens and the chat template."""
