"""Anthropic's Messages API: ``request`` translates it to a chat completion, and ``builder`` presents the output."""
