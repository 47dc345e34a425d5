"""Builds the CPU images and runs the Kubernetes guide's installation on them."""
