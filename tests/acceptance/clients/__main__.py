"""Does the client people have work, as it is?

Starts ``paceline up`` and has clients use it: each file of ``examples`` goes by its client's package and reads as that
client's own documentation, with nothing in it that is about Paceline. They run in an environment of their own,
``.venv-clients``, which ``make clients`` makes, one after the other, and each has a deadline. A client sees none of the
caller's environment: neither keys nor a home. ``--model fake:`` tries the API alone, in a fraction of the time.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import signal
import sys
import tempfile
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from importlib.metadata import distributions
from pathlib import Path

import httpx
from paceline.engine.fake.engine import NAME as FAKE
from paceline.engine.fake.tokenizer import fake_tokenizer_files
from paceline.engine.loader.resolver import resolve

from bench.lib.arguments import base_parser
from bench.lib.report import benchmark_run
from tests.e2e.programs import up

EXAMPLES = Path(__file__).parent / "examples"
ENVIRONMENT = Path(__file__).parents[3] / ".venv-clients"
OPTIONS: Mapping[str, tuple[str, ...]] = {"lm-eval": ("--set", "verifier.engine.dtype=float32")}
"""Of ``paceline up``, for clients that need any: the harness compares with what it computes itself, in float32."""
WRONG_CHARS = 160
"""Of what went wrong, in the table; the rest is above it."""


@dataclass(frozen=True, slots=True)
class Tried:
    """One thing a client was to do."""

    client: str
    version: str
    what: str
    wrong: str = ""

    def __str__(self) -> str:
        ended = f"no: {' '.join(self.wrong.split())[:WRONG_CHARS]}" if self.wrong else "works"
        return f"{self.client:30}{self.version:10}{self.what.replace('_', ' '):36}{ended}"


def clients() -> list[str]:
    """Names of packages."""
    return sorted(path.stem.replace("_", "-") for path in EXAMPLES.glob("*.py"))


def versions(environment: Path = ENVIRONMENT) -> dict[str, str]:
    """Of the packages in the clients' environment."""
    places = [str(place) for place in environment.glob("lib/python*/site-packages")]
    return {each.name.lower().replace("_", "-"): each.version for each in distributions(path=places)}


async def attempt(
    client: str,
    version: str,
    scratch: Path,
    given: Mapping[str, str],
    deadline_s: float,
    *,
    examples: Path = EXAMPLES,
    python: Path = ENVIRONMENT / "bin" / "python",
) -> list[Tried]:
    """Have a client do everything its example does. What it prints is shown if something goes wrong.

    Args:
        scratch: a folder of the caller's, where the client gets a home.
        given: all of its environment beside that.
    """
    home, told = scratch / client, scratch / f"{client}.jsonl"
    home.mkdir()
    told.touch()
    output = scratch / f"{client}.log"
    example = examples / f"{client.replace('-', '_')}.py"
    with output.open("wb") as file:
        process = await asyncio.create_subprocess_exec(
            python, "-P", Path(__file__).with_name("trying.py"), example, told,
            cwd=home, env={**given, "HOME": str(home)}, stdin=asyncio.subprocess.DEVNULL, stdout=file, stderr=file,
            start_new_session=True,
        )  # fmt: skip
        try:
            code: int | None = await asyncio.wait_for(process.wait(), deadline_s)
        except TimeoutError:
            code = None
        finally:
            with suppress(ProcessLookupError):  # what it started goes with it
                os.killpg(process.pid, signal.SIGKILL)
            await process.wait()
    tried = [Tried(client, version, *json.loads(line)) for line in told.read_text().splitlines()]
    if code != 0:
        wrong = f"not done after {deadline_s:g} s" if code is None else f"ended with {code}"
        tried.append(Tried(client, version, "everything", wrong))
    if any(each.wrong for each in tried):
        print(f"--- {client}\n{output.read_text(errors='replace')}")
    return tried


def tokenizer(model: str, scratch: Path) -> Path:
    """A folder with a model's tokenizer, for clients that count tokens themselves."""
    if model.partition(":")[0] != FAKE:
        return resolve(model).folder
    folder = scratch / "tokenizer"
    folder.mkdir()
    for name, content in fake_tokenizer_files().items():
        (folder / name).write_bytes(content)
    return folder


async def against_cluster(wanted: Sequence[str], options: Sequence[str], arguments: argparse.Namespace) -> list[Tried]:
    """Start a cluster with these options, and have one client after the other use it."""
    installed, tried = versions(), list[Tried]()
    with tempfile.TemporaryDirectory() as folder:
        scratch = Path(folder)
        async with up(scratch / "up", "--model", arguments.model, "--no-measure", *options) as cluster:
            async with httpx.AsyncClient(base_url=cluster.http) as web:
                (model,) = (await web.get("/v1/models")).raise_for_status().json()["data"]
            given = {
                "PATH": f"{ENVIRONMENT / 'bin'}:{os.defpath}",
                "MODEL": model["id"],
                "TOKENIZER": str(tokenizer(arguments.model, scratch)),
                "OPENAI_BASE_URL": f"{cluster.http}/v1",
                "OPENAI_API_KEY": "any",
            }
            for client in wanted:
                print(f"{client} …", file=sys.stderr, flush=True)
                tried += await attempt(client, installed.get(client, "?"), scratch, given, arguments.deadline)
    return tried


async def measure(arguments: argparse.Namespace) -> bool:
    """Print the table; whether everything works."""
    by_options: dict[tuple[str, ...], list[str]] = defaultdict(list)
    for client in arguments.only or clients():
        by_options[OPTIONS.get(client, ())].append(client)
    tried: list[Tried] = []
    for options, wanted in by_options.items():
        tried += await against_cluster(wanted, options, arguments)
    print(f"{'client':30}{'version':10}{'what it was to do':36}")
    print(*tried, sep="\n")
    return bool(tried) and all(not each.wrong for each in tried)


def main() -> int:
    options = base_parser(__doc__)
    options.add_argument("--model", default="demo", help="the target; fake: answers at once (default: %(default)s)")
    options.add_argument("--only", action="append", choices=clients(), metavar="NAME", help="a client; may be repeated")
    options.add_argument(
        "--deadline", type=float, default=600, metavar="SECONDS", help="of each (default: %(default)s)"
    )
    with benchmark_run(options) as arguments:
        works = asyncio.run(measure(arguments))
    return 0 if works else 1


if __name__ == "__main__":
    sys.exit(main())
