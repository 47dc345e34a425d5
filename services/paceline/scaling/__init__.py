"""Capacity planning, the autoscaler that applies it, and a cluster simulator."""
