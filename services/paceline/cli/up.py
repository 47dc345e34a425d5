"""``paceline up``."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
from rich.console import Console

from paceline.cli.answer import colored
from paceline.cli.errors import FAILED, INTERRUPTED, require, told
from paceline.cli.evaluation.demo import compare
from paceline.cli.welcome import active_drafters, measured, next_steps, wait_for_drafters
from paceline.local.cache import OWN
from paceline.local.child import NEVER, ChildState, Restart
from paceline.local.cluster import ClusterSpec, LocalCluster
from paceline.local.spec import Configurations
from paceline.nouns.errors import Unavailable
from paceline.router.auth import load_keys
from paceline.runtime.command import leave
from paceline.runtime.config import WEIGHTS, RouterConfig
from paceline.runtime.process import obeyed

# Little to guess in the first, much in the second: speculation gains as much as a text allows.
DEMO_PROMPTS = (
    "Explain in two sentences why a group of cyclists riding in a line is faster than one alone.",
    "Write a Python function that returns the average of a list of lap times.",
)
_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


@click.command("up")
@click.option("--drafts", default=1, show_default=True, help="Draft workers.")
@click.option("--verifiers", default=1, show_default=True, help="Target verifiers.")
@click.option("--routers", default=1, show_default=True, help="Router processes.")
@click.option("--model", default="demo", show_default=True, help="Target: demo, a folder, a GGUF file, a hub id.")
@click.option("--draft-model", help="A draft model beside the other drafters. [default: none]")
@click.option(
    "--drafter-checkpoint", metavar="FOLDER",
    help="Hidden-state drafter of the target, or none. [default: the one shipped for the demo model]",
)  # fmt: skip
@click.option("--dtype", type=click.Choice(["float32", "bfloat16", "float16"]), help="Of both models.")
@click.option("--weights", type=click.Choice(WEIGHTS), help="Quantise the target's weights.")
@click.option(
    "--draft-weights", type=click.Choice(WEIGHTS), help="Quantise the draft model's weights. [default: int8 on a CPU]"
)
@click.option(
    "--threads",
    type=click.IntRange(min=1),
    help="CPU threads of each worker. [default: all CPUs for each pool, split among its workers]",
)
@click.option(
    "--cache", default=OWN, show_default=True, metavar="own|URL|none",
    help="Where workers keep computed prompts, and answers as drafts, for each other: in a Redis that goes with the "
    "cluster, or in redis://… or rediss://…, and in your cache folder; or nowhere.",
)  # fmt: skip
@click.option("--http-port", default=8000, show_default=True, help="0 takes a free one.")
@click.option("--grpc-port", default=9000, show_default=True, help="0 takes a free one.")
@click.option("--config", metavar="FILE", help="YAML with the sections verifier, draft, router and cache.")
@click.option("--set", "settings", multiple=True, metavar="SECTION.KEY=VALUE", help="One field; wins over the file.")
@click.option("--log-dir", type=click.Path(file_okay=False, path_type=Path), help="[default: a temporary folder]")
@click.option("--restart/--no-restart", default=True, help="Restart dead workers. [default: restart]")
@click.option("--demo", is_flag=True, help="Answer two prompts with and without speculation, show the gain, then stop.")
@click.option(
    "--measure/--no-measure", default=None,
    help="Measure what speculation gains, on short answers. [default: if somebody watches]",
)  # fmt: skip
@click.option("--no-color", is_flag=True, help="No colours in the demo's answers.")
@told
def command(*, restart: bool, demo: bool, measure: bool | None, no_color: bool, **fields: Any) -> None:
    """Start a cluster on this machine: draft workers, target verifiers and a router.

    Standard output gets one line when it serves: `paceline ready http=URL grpc=HOST:PORT logs=FOLDER`. Ctrl-C stops
    everything; a second Ctrl-C kills everything at once.
    """
    require("torch", "transformers", "ray", extra="all")
    spec = ClusterSpec(**fields, restart=Restart() if restart else NEVER)
    measure = sys.stderr.isatty() if measure is None else measure
    sys.exit(asyncio.run(run(spec, demo=demo, color=colored(not no_color), measure=measure)))


async def run(spec: ClusterSpec, *, demo: bool, color: bool, measure: bool = False) -> int:
    """Bring a cluster up and keep it until a signal, or for the demo; returns the exit code."""
    began = time.monotonic()
    progress = _Progress(began)
    cluster = LocalCluster(spec, observe=progress)
    configs = Configurations(spec)
    router = configs.of("router", {})
    assert isinstance(router, RouterConfig)
    load_keys(router)  # refuses strangers' access without any, before models are fetched and loaded
    prepared = ready = False
    with _signals(cluster, progress) as seen:
        try:
            await asyncio.to_thread(cluster.prepare, lambda line: click.echo(line, err=True))
            prepared = True
            async with cluster:
                ready = True
                click.echo(f"paceline ready http={cluster.http_url} grpc={cluster.grpc_address} logs={cluster.log_dir}")
                if cluster.drafts:
                    click.echo(f"drafters       {active_drafters(configs.draft, router.default_drafter)}", err=True)
                    if demo or measure:
                        await wait_for_drafters(cluster.grpc_address)
                if demo:
                    await compare(cluster.grpc_address, DEMO_PROMPTS, color=color)
                else:
                    click.echo(f"{cluster.sharing} (--threads, --set SERVICE.engine.threads)", err=True)
                    click.echo(f"ready after {time.monotonic() - began:.1f} s; Ctrl-C stops it\n", err=True)
                    await _welcome(cluster, keys=bool(router.api_keys_file), measure=measure)
                    raise Unavailable(await cluster.failed())
        except asyncio.CancelledError:
            if not seen:
                raise
            click.echo("stopped", err=True)
            if not prepared:
                leave(INTERRUPTED)  # a normal exit would wait for the download threads
            return 0 if ready and not demo else INTERRUPTED
    click.echo(f"demo: started, answered and stopped in {time.monotonic() - began:.1f} s", err=True)
    return 0


async def _welcome(cluster: LocalCluster, *, keys: bool, measure: bool) -> None:
    """Tell what to do next, and what speculation gains here."""
    model = cluster.router.model_id if cluster.router else ""
    for line in next_steps(cluster.http_url, cluster.grpc_address, model, keys=keys):
        click.echo(line, err=True)
    if not cluster.drafts:
        click.echo("speculation    off: there is no draft worker, see --drafts", err=True)
    elif measure:
        click.echo(f"speculation    {await measured(cluster.grpc_address, DEMO_PROMPTS)}", err=True)


@contextlib.contextmanager
def _signals(cluster: LocalCluster, progress: _Progress) -> Iterator[list[int]]:
    """The first signal cancels the task, which stops the cluster; the second kills every process at once."""
    seen: list[int] = []
    task, loop = asyncio.current_task(), asyncio.get_running_loop()
    assert task is not None

    def handle(number: int) -> None:
        seen.append(number)
        if len(seen) == 1:
            click.echo("stopping; once more kills everything at once", err=True)
            task.cancel()
            return
        cluster.kill_now()
        progress.stop()
        os._exit(INTERRUPTED if number == signal.SIGINT else FAILED)

    numbers = obeyed(*_SIGNALS)
    for number in numbers:
        loop.add_signal_handler(number, handle, number)
    try:
        yield seen
    finally:
        for number in numbers:
            loop.remove_signal_handler(number)


class _Progress:
    """Tells on standard error what each process does, and when; on a terminal with a spinner while one loads."""

    def __init__(self, began: float) -> None:
        self._began = began
        self._loading: dict[str, float] = {}  # name -> since when
        self._warned: set[str] = set()
        self._console = Console(stderr=True, highlight=False)
        self._status = self._console.status("")

    def __call__(self, name: str, state: ChildState, detail: str) -> None:
        if state is ChildState.STARTING and detail:
            self._warn(detail)
            return
        now = time.monotonic()
        since = self._loading.pop(name, None)
        if state is ChildState.STARTING:
            self._loading[name] = now
        words = {ChildState.STARTING: "starting", ChildState.STOPPED: "stopped", ChildState.FAILED: "gave up"}.get(
            state, state.value
        )
        first = detail.partition("\n")[0]
        took = f" after {now - since:.1f} s" if since is not None and state is ChildState.READY else ""
        line = f"{now - self._began:6.1f} s  {name}: {words}{took}{f' ({first})' if first else ''}"
        self._console.print(line, markup=False, soft_wrap=True)
        if self._loading:
            self._status.update(f"loading {', '.join(self._loading)}")
            self._status.start()
        else:
            self.stop()

    def _warn(self, words: str) -> None:
        """Once, whichever processes say it."""
        if words not in self._warned:
            self._warned.add(words)
            self._console.print(f"warning: {words}", markup=False, soft_wrap=True, style="yellow")

    def stop(self) -> None:
        """Leave the terminal as it was."""
        self._status.stop()
