"""Reports on drafters, for `paceline eval` and `paceline up --demo`."""
