"""What each part of the speculation policy gains, in virtual time."""
