"""Entry point of the autoscaler, which lives in ``paceline.scaling.autoscaler``."""
