"""Prometheus metrics and OpenTelemetry traces, derived from the events in ``types/facts.py``."""
