"""Deprecated name of ``paceline.verifier``, kept so that ``python -m paceline.target`` still runs."""
