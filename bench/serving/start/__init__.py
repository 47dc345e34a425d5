"""Start-up time, disk and memory of ``paceline up``."""
