"""Generate the SDK's blocking client from its asyncio client."""

import argparse
import subprocess
import sys
import tempfile
from pathlib import Path

import unasync

ROOT = Path(__file__).resolve().parents[1]
SOURCE = ROOT / "clients/python/paceline_client/_async_client.py"
OUTPUT = SOURCE.with_name("_sync_client.py")

HEADER = (
    '"""The blocking client. Do not edit: ``python -m tools.unasync_client`` generates it from ``_async_client``."""'
)
NAMES = {
    "AsyncChatStream": "ChatStream",
    "AsyncClient": "Client",
    "AsyncStream": "Stream",
    "_async_transport": "_sync_transport",
}
# unasync does not rewrite text inside docstrings.
PHRASES = {
    "An asyncio Paceline client. Create it anywhere, and use it on one event loop at a time.": (
        "A blocking Paceline client. It is safe to share between threads."
    ),
    "one task may read, but any task": "one thread may read, but any thread",
    ", or by cancelling the reading task": "",
}


def generate() -> str:
    """Return the formatted source of the blocking client."""
    with tempfile.TemporaryDirectory() as directory:
        unasync.unasync_files([str(SOURCE)], [unasync.Rule(str(SOURCE.parent), directory, NAMES)])
        code = Path(directory, SOURCE.name).read_text(encoding="utf-8")
    for old, new in PHRASES.items():
        if old not in code:
            raise SystemExit(f"{SOURCE.name} no longer contains {old!r}; update PHRASES in tools/unasync_client.py")
        code = code.replace(old, new)
    code = HEADER + code[code.index("\n") :]
    for arguments in (["check", "--select", "I", "--fix-only", "--quiet"], ["format"]):
        command = [sys.executable, "-m", "ruff", *arguments, "--stdin-filename", str(OUTPUT)]
        code = subprocess.check_output(command, input=code, encoding="utf-8", cwd=ROOT)
    return code


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--check", action="store_true", help="Write nothing; fail if the generated file is out of date."
    )
    check = parser.parse_args().check
    code = generate()
    if not check:
        OUTPUT.write_text(code, encoding="utf-8")
    elif not OUTPUT.exists() or OUTPUT.read_text(encoding="utf-8") != code:
        raise SystemExit(f"{OUTPUT.relative_to(ROOT)} is out of date; run python -m tools.unasync_client")


if __name__ == "__main__":
    main()
