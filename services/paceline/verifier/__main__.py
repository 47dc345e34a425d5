"""The entry point of ``python -m paceline.verifier``."""

from collections.abc import Sequence

from paceline.common.config.verifier import VerifierConfig
from paceline.common.runtime.programs import command
from paceline.common.runtime.worker.lifecycle import run

DESCRIPTION = "Run a verifier, which checks batches of draft tokens against the target model and commits the output."


def main(arguments: Sequence[str] | None = None) -> int:
    return run("verifier", DESCRIPTION, VerifierConfig, "paceline.verifier.serving", arguments)


if __name__ == "__main__":
    command.exit_now(main())
