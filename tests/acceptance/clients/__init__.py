"""Runs the documented examples of third-party OpenAI clients against Paceline."""
