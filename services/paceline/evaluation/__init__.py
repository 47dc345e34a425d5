"""Reports and plots for ``paceline eval`` and ``paceline up --demo``."""
