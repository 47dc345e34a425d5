"""Checks the chart on a real Kubernetes node."""
