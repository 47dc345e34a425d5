"""GPU fleets with and without a draft pool, in virtual time."""
