"""``python -m paceline.draft``: one draft worker."""

from collections.abc import Sequence

from paceline.common.config.draft import DraftConfig
from paceline.common.runtime.programs import command
from paceline.common.runtime.worker.lifecycle import run

DESCRIPTION = "A draft worker: proposes tokens for many sessions at once."


def main(arguments: Sequence[str] | None = None) -> int:
    return run("draft", DESCRIPTION, DraftConfig, "paceline.draft.serving", arguments)


if __name__ == "__main__":
    command.exit_now(main())
