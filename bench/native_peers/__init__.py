"""Paceline beside the fastest other CPU engines."""
