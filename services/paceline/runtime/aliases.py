"""Deprecated options of the commands that also run as ``python -m`` programs, and their replacements."""

OPTION_ALIASES: dict[str, dict[str, str]] = {
    "train": {"--samples": "--batch-size", "--warm-up": "--warmup-steps"},
    "dataset capture": {
        "--answers": "--completions",
        "--answers-only": "--completions-only",
        "--from-answers": "--from-completions",
        "--sessions": "--concurrency",
    },
}
"""Command -> old option -> current option."""
