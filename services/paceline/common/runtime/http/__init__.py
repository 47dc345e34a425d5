"""Shared HTTP support: a server with connection limits, routing, and OpenAI-style errors."""
