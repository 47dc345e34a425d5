"""Rules on drafters and trials of new ones. Pure: the same in a router and over a recorded audit log."""
