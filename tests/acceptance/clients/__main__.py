"""Checks that third-party OpenAI clients work unchanged against `paceline up`.

Each file in examples/ is named after a client's package and follows that client's own documentation, with nothing
specific to Paceline. The examples run one at a time, each with a deadline, in the .venv-clients environment that
`make clients` creates. They inherit neither the caller's environment variables nor its home folder.

The bar: every example succeeds. The exit status shows this even without --check. Every example runs only once, so
--quick changes nothing; `--model fake:` tests the API alone in a fraction of the time.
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
from tests.acceptance.status_lines import status_lines
from tests.e2e.programs import up

EXAMPLES = Path(__file__).with_name("examples")
RUNNER = Path(__file__).with_name("run_example.py")
VENV = Path(__file__).parents[3] / ".venv-clients"
UP_OPTIONS: Mapping[str, tuple[str, ...]] = {"lm-eval": ("--set", "verifier.engine.dtype=float32")}
"""Extra options of ``paceline up``, by client. The lm-eval example compares with its own results in float32."""
MAX_ERROR_CHARS = 160
"""The table truncates errors to this length. The client's full output is printed above the table."""


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The outcome of one function of an example."""

    client: str
    version: str
    check: str
    error: str = ""

    def __str__(self) -> str:
        outcome = f"FAILED: {' '.join(self.error.split())[:MAX_ERROR_CHARS]}" if self.error else "works"
        return f"{self.client:30}{self.version:10}{self.check.replace('_', ' '):36}{outcome}"


def client_packages() -> list[str]:
    return sorted(path.stem.replace("_", "-") for path in EXAMPLES.glob("*.py"))


def installed_versions() -> dict[str, str]:
    """Return the version of every package in the clients' environment."""
    folders = [str(folder) for folder in VENV.glob("lib/python*/site-packages")]
    return {package.name.lower().replace("_", "-"): package.version for package in distributions(path=folders)}


async def run_client(
    client: str,
    version: str,
    scratch: Path,
    environment: Mapping[str, str],
    deadline_s: float,
    *,
    examples: Path = EXAMPLES,
    python: Path = VENV / "bin" / "python",
) -> list[CheckResult]:
    """Run a client's example, and print its output if anything fails.

    Args:
        scratch: The folder in which the client's home folder and log are created.
        environment: All of the client's environment variables, apart from HOME.
    """
    home = scratch / client
    home.mkdir()
    results_path = scratch / f"{client}.jsonl"
    results_path.touch()
    log_path = scratch / f"{client}.log"
    command = (python, "-P", RUNNER, examples / f"{client.replace('-', '_')}.py", results_path)
    with log_path.open("wb") as log:
        process = await asyncio.create_subprocess_exec(
            *map(str, command),
            cwd=home,
            env={**environment, "HOME": str(home)},
            stdin=asyncio.subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
        try:
            with status_lines(lambda: f"{client}: {len(results_path.read_text().splitlines())} checks finished"):
                exit_code: int | None = await asyncio.wait_for(process.wait(), deadline_s)
        except TimeoutError:
            exit_code = None
        finally:
            with suppress(ProcessLookupError):  # the group includes the processes that the client started
                os.killpg(process.pid, signal.SIGKILL)
            await process.wait()
    results = [CheckResult(client, version, *json.loads(line)) for line in results_path.read_text().splitlines()]
    if exit_code != 0:
        error = f"timed out after {deadline_s:g} s" if exit_code is None else f"exit code {exit_code}"
        results.append(CheckResult(client, version, "whole example", error))
    if any(result.error for result in results):
        print(f"--- {client}\n{log_path.read_text(errors='replace')}")
    return results


def tokenizer_folder(model: str, scratch: Path) -> Path:
    """Return a folder with the model's tokenizer, for clients that count tokens themselves."""
    if model.partition(":")[0] != FAKE:
        return resolve(model).folder
    folder = scratch / "tokenizer"
    folder.mkdir()
    for name, content in fake_tokenizer_files().items():
        (folder / name).write_bytes(content)
    return folder


async def run_on_cluster(
    clients: Sequence[str], up_options: Sequence[str], arguments: argparse.Namespace
) -> list[CheckResult]:
    """Start a cluster and run the clients against it in turn."""
    versions = installed_versions()
    results: list[CheckResult] = []
    with tempfile.TemporaryDirectory() as folder:
        scratch = Path(folder)
        async with up(scratch / "up", "--model", arguments.model, "--no-measure", *up_options) as cluster:
            async with httpx.AsyncClient(base_url=cluster.http) as http:
                (model,) = (await http.get("/v1/models")).raise_for_status().json()["data"]
            environment = {
                "PATH": f"{VENV / 'bin'}:{os.defpath}",
                "MODEL": model["id"],
                "TOKENIZER": str(tokenizer_folder(arguments.model, scratch)),
                "OPENAI_BASE_URL": f"{cluster.http}/v1",
                "OPENAI_API_KEY": "any",
            }
            for number, client in enumerate(clients, 1):
                print(f"running {client} ({number} of {len(clients)} on this cluster)", file=sys.stderr, flush=True)
                results += await run_client(client, versions.get(client, "?"), scratch, environment, arguments.deadline)
    return results


async def measure(arguments: argparse.Namespace) -> bool:
    """Print the table, and return whether every check succeeded."""
    clients_by_options: dict[tuple[str, ...], list[str]] = defaultdict(list)
    for client in arguments.only or client_packages():
        clients_by_options[UP_OPTIONS.get(client, ())].append(client)
    results: list[CheckResult] = []
    for up_options, clients in clients_by_options.items():
        results += await run_on_cluster(clients, up_options, arguments)
    print(f"{'client':30}{'version':10}{'check':36}result")
    print(*results, sep="\n")
    return bool(results) and not any(result.error for result in results)


def main() -> int:
    options = base_parser(__doc__)
    options.add_argument("--model", default="demo", help="target model (default: %(default)s)")
    options.add_argument(
        "--only",
        action="append",
        choices=client_packages(),
        metavar="NAME",
        help="run only this client; may be repeated",
    )
    options.add_argument(
        "--deadline", type=float, default=600, metavar="SECONDS", help="time limit per client (default: %(default)s)"
    )
    with benchmark_run(options) as arguments:
        met = asyncio.run(measure(arguments))
    return 0 if met else 1


if __name__ == "__main__":
    sys.exit(main())
