"""Reports and plots for ``paceline eval`` and ``paceline serve --demo``."""
