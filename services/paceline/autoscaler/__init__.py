"""Capacity planning, the service that applies it on Kubernetes, and a cluster simulator."""
