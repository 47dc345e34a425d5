"""``paceline serve``, which runs a cluster on this machine."""
