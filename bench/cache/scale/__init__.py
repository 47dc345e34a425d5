"""The prefix cache and the target cache with the record counts of terabytes."""
