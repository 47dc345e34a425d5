"""Runs the real models: generates answers, scores drafters against them, and times steps."""
