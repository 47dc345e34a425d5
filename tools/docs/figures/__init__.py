"""Fills the figures of the README and the manual from the reports in ``bench/results``."""
