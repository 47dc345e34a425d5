"""Guardrail rules and canary trials for drafters. There is no I/O, so they also run on a recorded audit log."""
