"""Prometheus metrics and OpenTelemetry traces, derived from the events in ``common/types/facts.py``."""
