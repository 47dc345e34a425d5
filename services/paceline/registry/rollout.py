"""``python -m paceline.registry.rollout``: the entry point that the Helm chart runs."""

from paceline.discovery.rollout import cli, main

__all__ = ["cli", "main"]

if __name__ == "__main__":
    main()
