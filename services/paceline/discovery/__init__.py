"""Finds workers (by a static list, heartbeats in Redis or Kubernetes EndpointSlices) and keeps links to them."""
