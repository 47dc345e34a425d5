"""Applies the decisions of ``paceline serve`` to the Helm chart, where every worker has a pod of its own."""
