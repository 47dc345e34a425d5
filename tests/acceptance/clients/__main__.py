"""Checks that third-party clients work unchanged.

Each file in examples/ is named after a client's package and follows that client's own documentation, with nothing
specific to Paceline. The examples run one at a time, each with a deadline, in the .venv-clients environment that
`make clients` creates. They inherit neither the caller's environment variables nor its home folder.

The files in examples/ run against `paceline up`. Those in tool_loops/ run three-turn tool loops against a scripted
reasoning model behind the real services, and the one in real_tool_loop/ against SmolLM2-1.7B with its draft model.
Those in conversations/ ask the scripted model three questions, directly and through nginx.

The bar: every example succeeds. The exit status shows this even without --check. Every example runs only once, so
--quick changes nothing; `--model fake:` tests the API alone, and skips the checks that need a real model.
"""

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
from importlib.metadata import distributions
from importlib.metadata import version as own_version
from pathlib import Path

import httpx
from paceline.common.config.router import RouterConfig
from paceline.common.runtime.http.server import HttpServer
from paceline.common.runtime.machine.ports import shared_socket
from paceline.engine.fake.tokenizer import fake_tokenizer_files
from paceline.engine.loader.names import is_fake
from paceline.engine.loader.resolver import resolve
from paceline.router.http.app import http_app
from paceline.router.tenants.auth import OPEN, AllowedHosts, load_keys

from bench.lib.arguments import base_parser
from bench.lib.report import benchmark_run
from tests.acceptance.clients import tides
from tests.acceptance.clients.gateway import find_nginx, nginx
from tests.acceptance.clients.results import CheckResult, print_table
from tests.acceptance.status_lines import status_lines
from tests.e2e.programs import up
from tests.support.scripted_model import MODEL_ID, Script, scripted_cluster

EXAMPLES = Path(__file__).with_name("examples")
TOOL_LOOPS = Path(__file__).with_name("tool_loops")
CONVERSATIONS = Path(__file__).with_name("conversations")
REAL_TOOL_LOOP = Path(__file__).with_name("real_tool_loop")
REAL_PAIR = ("HuggingFaceTB/SmolLM2-1.7B-Instruct", "HuggingFaceTB/SmolLM2-135M-Instruct")
RUNNER = Path(__file__).with_name("run_example.py")
VENV = Path(__file__).parents[3] / ".venv-clients"
NODE = VENV.with_name(".tools") / "node" / "bin"
API_KEY = "any-key-at-all"
UP_OPTIONS: Mapping[str, tuple[str, ...]] = {"lm-eval": ("--set", "verifier.engine.dtype=float32")}
"""Extra options of ``paceline up``, by client. The lm-eval example compares with its own results in float32."""


def client_packages(examples: Path = EXAMPLES) -> list[str]:
    return sorted(path.stem.replace("_", "-") for path in examples.glob("*.py"))


def installed_versions() -> dict[str, str]:
    """Return the version of every package in the clients' environment."""
    folders = [str(folder) for root in (VENV, VENV / "aiperf") for folder in root.glob("lib/python*/site-packages")]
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
                async with asyncio.timeout(deadline_s):
                    exit_code: int | None = await process.wait()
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
    if not is_fake(model):
        return resolve(model).folder
    folder = scratch / "tokenizer"
    folder.mkdir()
    for name, content in fake_tokenizer_files().items():
        (folder / name).write_bytes(content)
    return folder


def client_environment(model: str, url: str) -> dict[str, str]:
    return {
        "PATH": f"{VENV / 'bin'}:{NODE}:{os.defpath}",
        "NODE_PATH": str(VENV / "node_modules"),
        "MODEL": model,
        "OPENAI_BASE_URL": f"{url}/v1",
        "OPENAI_API_KEY": API_KEY,
        "ANTHROPIC_BASE_URL": url,
        "ANTHROPIC_API_KEY": API_KEY,
        "LITELLM_LOCAL_MODEL_COST_MAP": "True",  # it would otherwise download the list
    }


async def run_clients(
    examples: Path, clients: Sequence[str], scratch: Path, environment: Mapping[str, str], deadline_s: float
) -> list[CheckResult]:
    versions = installed_versions() | {"paceline": own_version("paceline"), "ai": "6, 7"}
    results: list[CheckResult] = []
    for client in clients:
        print(f"running {examples.name}/{client}", file=sys.stderr, flush=True)
        python = Path(sys.executable) if client == "paceline" else VENV / "bin" / "python"
        results += await run_client(
            client, versions.get(client, "?"), scratch, environment, deadline_s, examples=examples, python=python
        )
    return results


async def run_on_cluster(
    examples: Path, clients: Sequence[str], model: str, up_options: Sequence[str], deadline_s: float
) -> list[CheckResult]:
    """Start a cluster and run the clients against it in turn."""
    with tempfile.TemporaryDirectory() as folder:
        scratch = Path(folder)
        async with up(scratch / "up", "--model", model, "--no-measure", *up_options) as cluster:
            async with httpx.AsyncClient(base_url=cluster.http) as http:
                (card,) = (await http.get("/v1/models")).raise_for_status().json()["data"]
            environment = client_environment(card["id"], cluster.http)
            environment["TOKENIZER"] = str(tokenizer_folder(model, scratch))
            environment["MODEL_IS_FAKE"] = "1" if is_fake(model) else ""
            return await run_clients(examples, clients, scratch, environment, deadline_s)


def scripted_turn(conversation: str) -> str:
    turn = conversation.count("<|im_start|>tool\n")
    thought = f"<think>\n{tides.THOUGHTS[turn]}\n</think>\n\n"
    if turn == len(tides.CALLS):
        return thought + tides.ANSWER
    name, arguments = tides.CALLS[turn]
    return f"{thought}<tool_call>\n{json.dumps({'name': name, 'arguments': arguments})}\n</tool_call>"


async def run_on_scripted_model(clients: Sequence[str], deadline_s: float) -> list[CheckResult]:
    async with scripted_cluster(Script(scripted_turn)) as served:
        listener = shared_socket("127.0.0.1", 0)
        environment = client_environment(MODEL_ID, f"http://127.0.0.1:{listener.getsockname()[1]}")
        server = HttpServer(http_app(served.router, OPEN), listener, grace_s=1)
        await server.start()
        try:
            with tempfile.TemporaryDirectory() as folder:
                environment["PACELINE_ADDRESS"] = served.address
                return await run_clients(TOOL_LOOPS, clients, Path(folder), environment, deadline_s)
        finally:
            await server.stop()


def conversation_turn(conversation: str) -> str:
    thought = "<think>\nLet me see.\n</think>\n\n"
    num_calls, num_answers = conversation.count("<|im_start|>tool\n"), conversation.count("At 12:00.")
    if not num_calls:
        return f'{thought}<tool_call>\n{{"name": "tide", "arguments": {{"port": "Cork"}}}}\n</tool_call>'
    if not num_answers:
        return f"{thought}At 12:00."
    return f"{thought}I made {num_calls} call and gave {num_answers + conversation.count('I made')} answers."


async def run_conversations(clients: Sequence[str], deadline_s: float) -> dict[str, list[CheckResult]]:
    tables = {}
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "keys.yaml").write_text(f"{API_KEY}: acme")
        (folder / "keys.yaml").chmod(0o600)
        config = RouterConfig(api_keys_file=str(folder / "keys.yaml"))
        async with scripted_cluster(Script(conversation_turn)) as served:
            listener = shared_socket("127.0.0.1", 0)
            url = f"http://127.0.0.1:{listener.getsockname()[1]}"
            server = HttpServer(http_app(served.router, load_keys(config), AllowedHosts(config)), listener, grace_s=1)
            await server.start()
            try:
                async with nginx(url, folder) as proxy_url:
                    for route, base_url in (("directly", url), ("behind nginx", proxy_url)):
                        (folder / route).mkdir()
                        tables[f"three turns with a tool call, {route}"] = await run_clients(
                            CONVERSATIONS, clients, folder / route, client_environment(MODEL_ID, base_url), deadline_s
                        )
            finally:
                await server.stop()
    return tables


async def measure(arguments: argparse.Namespace) -> bool:
    """Print the tables, and return whether every check succeeded."""

    def chosen(examples: Path) -> list[str]:
        return [client for client in client_packages(examples) if client in (arguments.only or [client])]

    if chosen(CONVERSATIONS):
        find_nginx()  # fail now, not after the tool loops
    tables = {
        "tool loops, scripted reasoning model": await run_on_scripted_model(chosen(TOOL_LOOPS), arguments.deadline)
    }
    if clients := chosen(CONVERSATIONS):
        tables |= await run_conversations(clients, arguments.deadline)
    if not is_fake(arguments.model) and (clients := chosen(REAL_TOOL_LOOP)):
        target, draft = REAL_PAIR
        results = await run_on_cluster(REAL_TOOL_LOOP, clients, target, ("--draft-model", draft), arguments.deadline)
        tables[f"tool loop, {target}"] = results
    clients_by_options: dict[tuple[str, ...], list[str]] = defaultdict(list)
    for client in chosen(EXAMPLES):
        clients_by_options[UP_OPTIONS.get(client, ())].append(client)
    for up_options, clients in clients_by_options.items():
        results = await run_on_cluster(EXAMPLES, clients, arguments.model, up_options, arguments.deadline)
        tables.setdefault(f"examples, {arguments.model}", []).extend(results)
    for title, results in tables.items():
        print_table(title, results)
    everything = [result for results in tables.values() for result in results]
    return bool(everything) and not any(result.error for result in everything)


def main() -> int:
    options = base_parser(__doc__)
    options.add_argument("--model", default="demo", help="target model (default: %(default)s)")
    options.add_argument(
        "--only",
        action="append",
        choices=sorted({*client_packages(), *client_packages(TOOL_LOOPS), *client_packages(CONVERSATIONS)}),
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
