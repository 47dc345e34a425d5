"""Commands that inspect and maintain a cluster or this machine."""
