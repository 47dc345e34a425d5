"""Adapts conversations to a chat template, so that it neither rejects nor drops a message."""
