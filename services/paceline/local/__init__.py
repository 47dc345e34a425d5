"""Runs a cluster on one machine, with each service as a child process."""
