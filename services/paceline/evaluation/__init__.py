"""Measures what speculation gains, for ``paceline eval``, and predicts it, for ``paceline advise``."""
