"""Entry point of the rollout check, which lives in ``paceline.discovery``."""
