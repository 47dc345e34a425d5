"""Capacity planning and autoscaling commands."""
