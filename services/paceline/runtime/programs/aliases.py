"""Deprecated command-line options. The table is below ``cli`` because some commands run as separate programs."""

OPTION_ALIASES: dict[str, dict[str, str]] = {
    "up": {"--targets": "--verifiers"},
    "eval": {"--together": "--concurrency"},
    "cache warm": {"--together": "--concurrency"},
    "cache plan": {"--prefill": "--prefill-tokens-per-s"},
    "train": {"--samples": "--batch-size", "--warm-up": "--warmup-steps"},
    "dataset capture": {
        "--answers": "--completions",
        "--answers-only": "--completions-only",
        "--from-answers": "--from-completions",
        "--sessions": "--concurrency",
    },
}
"""Command -> old option -> current option."""
