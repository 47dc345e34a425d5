"""``python -m paceline.autoscaler``: the entry point that the Helm chart runs."""

from paceline.autoscaler.kubernetes.main import main
from paceline.common.runtime.programs import command

if __name__ == "__main__":
    command.exit_now(main())
