"""How Paceline's programs start, read their arguments, report to their parent and stop."""
