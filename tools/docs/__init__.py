"""Generators of the reference pages and the Helm values, and the diagram renderer of the documentation site."""
