"""``python -m paceline.autoscaler``: the entry point that the Helm chart runs."""

from paceline.runtime.programs import command
from paceline.scaling.autoscaler.main import main

if __name__ == "__main__":
    command.exit_now(main())
