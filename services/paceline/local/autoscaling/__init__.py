"""Runs the autoscaler on the worker processes of a local cluster."""
