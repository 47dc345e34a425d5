"""Code that all services and commands share."""
