"""``python -m paceline.draft``: one draft worker."""

from collections.abc import Sequence

from paceline.config.draft import DraftConfig
from paceline.runtime.programs import command
from paceline.runtime.worker.lifecycle import run

DESCRIPTION = "A draft worker: proposes tokens for many sessions at once."


def main(arguments: Sequence[str] | None = None) -> int:
    return run("draft", DESCRIPTION, DraftConfig, "paceline.draft.serving", arguments)


if __name__ == "__main__":
    command.exit_now(main())
