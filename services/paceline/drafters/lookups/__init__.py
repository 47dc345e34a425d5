"""Drafters that copy earlier text instead of running a model."""
