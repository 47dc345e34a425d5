"""Code that runs inside the measured services."""
