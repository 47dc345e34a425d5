"""``paceline serve``, which is also called ``paceline up``."""

import asyncio
import contextlib
import sys
import time
from typing import Any

import click
from click.core import ParameterSource

from paceline.cli.common.streaming import stdout_uses_color
from paceline.cli.serving import public_api, vllm_syntax
from paceline.cli.serving.demo_prompts import demo_prompts, sample_prompts
from paceline.cli.serving.eval_demo import compare
from paceline.cli.serving.generation_flags import generation_settings
from paceline.cli.serving.start_progress import StartProgress
from paceline.cli.serving.stop_signals import stopping_on_signals
from paceline.cli.serving.trace_export import reporting_export
from paceline.cli.serving.welcome import active_drafters, measure_speedup, next_steps, wait_for_drafters
from paceline.common.config.common import WEIGHTS
from paceline.common.files import output_kinds
from paceline.common.runtime.programs.command import exit_now
from paceline.common.runtime.programs.output_options import OutputPath, check_outputs
from paceline.common.terminal.errors import INTERRUPTED, handle_cli_errors, require
from paceline.common.types.capabilities import NATIVE, VLLM
from paceline.common.types.errors import StartFailed, Unavailable
from paceline.common.types.workers import AUTO
from paceline.engine.loader.defaults.template_advice import missing_template_advice
from paceline.engine.loader.defaults.template_files import load_template
from paceline.engine.loader.tokenizer import has_chat_template
from paceline.local.cache import OWN
from paceline.local.child import NEVER, ChildState, Observer, Restart
from paceline.local.cluster import ClusterSpec, LocalCluster
from paceline.local.run_folder import API_KEYS_FILE, RunFolder
from paceline.local.spec import Configurations
from paceline.local.vllm_launch import configures_head


@click.command("up", cls=vllm_syntax.ServeCommand, options_metavar="[MODEL] [OPTIONS]")
@click.option("--drafts", default=1, show_default=True, help="Number of draft workers.")
@click.option("--verifiers", default=1, show_default=True, help="Number of verifiers (target model workers).")
@click.option("--routers", default=1, show_default=True, help="Number of router processes.")
@click.option(
    "--autoscale",
    is_flag=True,
    help="Add and remove workers as the load changes, starting from --verifiers and --drafts. Set targets and limits "
    "with --set autoscaler.goals.KEY=VALUE.",
)
@click.option(
    "--model",
    default="demo",
    show_default=True,
    help="Target model, the same as MODEL: `demo`, a model folder, a GGUF file or a Hugging Face ID.",
)
@click.option(
    "--engine",
    type=click.Choice([NATIVE, VLLM, AUTO]),
    default=AUTO,
    show_default=True,
    help="Engine of the verifiers: `native` for CPUs, or `vllm` for GPUs, which needs the `vllm` extra. `auto` is "
    "`vllm` if it is installed, there is a usable GPU, and no other option needs the native engine.",
)
@click.option(
    "--draft-model",
    default=AUTO,
    show_default=True,
    help="Draft model to run beside the other drafters, with any tokenizer. `self` is a 4-bit copy of the target, and "
    "`none` runs without one. `auto` chooses by speed and free memory; for a local target it downloads a model only if "
    "you pass it explicitly.",
)
@click.option(
    "--drafter-checkpoint",
    metavar="FOLDER",
    help="Hidden-state drafter checkpoint for the target, or `none`. [default: the bundled one for the demo model]",
)
@click.option("--learn", is_flag=True, help="Record requests, train the drafter on them, and roll out faster versions.")
@click.option(
    "--dtype",
    type=click.Choice(["float32", "bfloat16", "float16", *vllm_syntax.DTYPE_SYNONYMS]),
    callback=vllm_syntax.read_dtype,
    help="Data type of the target and draft models.",
)
@click.option("--weights", type=click.Choice(WEIGHTS), help="Quantise the target's weights. Native engine only.")
@click.option(
    "--draft-weights", type=click.Choice(WEIGHTS), help="Quantise the draft model's weights. [default: int8 on a CPU]"
)
@click.option(
    "--threads",
    type=click.IntRange(min=1),
    help="CPU threads per worker, except vLLM's. [default: its share of the cores, or fewer for a small model]",
)
@click.option(
    "--cache",
    default=OWN,
    show_default=True,
    metavar="own|URL|none",
    help="Shared storage for cached prefixes and past completions. `own` starts a Redis server with the cluster; a "
    "redis:// or rediss:// URL uses an existing one. Both also use your cache folder. `none` disables it.",
)
@click.option(
    "--host",
    default="127.0.0.1",
    show_default=True,
    callback=vllm_syntax.read_host,
    help="Listen address of the HTTP and gRPC APIs. Beyond loopback, they need an API key.",
)
@click.option("--http-port", "--port", default=8000, show_default=True, help="HTTP port; 0 picks a free port.")
@click.option(
    "--grpc-port",
    default=9000,
    show_default=True,
    help="gRPC port; 0 picks a free port. With --port, so does the default if it is taken.",
)
@click.option(
    "--api-key",
    "api_keys",
    multiple=True,
    metavar="KEY...",
    help=f"Require one of these keys in every request. [default: ${public_api.KEY_VARIABLE}]",
)
@click.option(
    "--max-model-len",
    metavar="TOKENS",
    callback=vllm_syntax.read_context_length,
    help="Context length, such as 8192, 32k (32,000) or 32K (32,768). `auto` or -1 is the model's own, or the longest "
    "that fits in memory. [default: auto]",
)
@click.option(
    "--served-model-name",
    "served_model_names",
    multiple=True,
    metavar="NAME...",
    help="Names of the model in the API. Responses carry the first. [default: derived from MODEL]",
)
@click.option(
    "--chat-template",
    metavar="FILE",
    help="Jinja chat template that replaces the model's, as a file or as text. [default: the model's own, or a "
    "chat_template.jinja beside its GGUF file]",
)
@click.option(
    "--generation-config",
    default=AUTO,
    show_default=True,
    metavar="auto|vllm|FOLDER",
    help="Source of the sampling defaults: the model (`auto`), none (`vllm`), or a folder's generation_config.json.",
)
@click.option(
    "--override-generation-config",
    metavar="JSON",
    help='Replace single sampling defaults, such as {"temperature": 0.6}.',
)
@click.option(
    "--config",
    metavar="FILE",
    help="YAML configuration file with verifier, draft, router, cache, learner and autoscaler sections.",
)
@click.option(
    "--set", "settings", multiple=True, metavar="SECTION.KEY=VALUE", help="Override a configuration key. Repeatable."
)
@click.option(
    "--log-dir",
    type=OutputPath(output_kinds.LOG_FOLDER),
    metavar="DIRECTORY",
    help="Folder for process logs. [default: a temporary folder]",
)
@click.option("--restart/--no-restart", default=True, help="Restart workers that exit. [default: restart]")
@click.option("--demo", is_flag=True, help="Show the speed-up for four kinds of text, and exit.")
@click.option(
    "--measure/--no-measure",
    default=None,
    help="Measure the speculation speed-up on short completions at startup. [default: on if stderr is a terminal]",
)
@click.option("--no-color", is_flag=True, help="Disable colour in the demo output.")
@click.argument("engine_args", nargs=-1, metavar="[-- VLLM_ARGS...]")
@handle_cli_errors
def command(*, restart: bool, autoscale: bool, demo: bool, measure: bool | None, no_color: bool, **fields: Any) -> None:
    """Start a local cluster of draft workers, verifiers and a router.

    When it is ready, prints one line to stdout: `paceline ready http=URL grpc=HOST:PORT logs=FOLDER`. Ctrl-C or SIGTERM
    stops it once running requests have finished, within router.drain_timeout_s; a second Ctrl-C kills all processes.

    Everything after `--` goes to vLLM, as in `paceline serve Qwen/Qwen3-32B -- --tensor-parallel-size 2`. Each verifier
    gets GPUs of its own.
    """
    require("torch", "transformers", "ray", extra="all")
    is_default = _is_default("draft_model")
    spec = build_spec(**fields, draft_model_is_default=is_default, restart=Restart() if restart else NEVER)
    if _is_default("model"):
        public_api.check_default_model(spec)
    spec = public_api.with_key_from_environment(spec, lambda line: click.echo(line, err=True))
    if _is_default("grpc_port") and not _is_default("http_port"):
        spec = public_api.with_free_grpc_port(spec)
    check_outputs()
    for name, is_written in ((API_KEYS_FILE, spec.api_keys), ("learner.yaml", spec.learn)):
        if is_written:  # otherwise a file of that name may well be the user's own input
            RunFolder(spec.log_dir).check(name)
    measure = sys.stderr.isatty() if measure is None else measure
    color = stdout_uses_color(not no_color)
    sys.exit(asyncio.run(run(spec, demo=demo, color=color, measure=measure, autoscale=autoscale)))


def build_spec(
    *, generation_config: str, override_generation_config: str | None, settings: tuple[str, ...], **fields: Any
) -> ClusterSpec:
    implied = generation_settings(generation_config, override_generation_config)
    spec = ClusterSpec(**fields, settings=(*implied, *settings))
    if spec.chat_template:
        load_template(spec.chat_template, "--chat-template")  # a mistake must not wait for the download
    return spec


def _is_default(parameter: str) -> bool:
    return click.get_current_context().get_parameter_source(parameter) is ParameterSource.DEFAULT


async def run(spec: ClusterSpec, *, demo: bool, color: bool, measure: bool = False, autoscale: bool = False) -> int:
    """Run a cluster until a signal arrives or the demo ends, and return the exit code."""
    start_s = time.monotonic()
    progress = StartProgress(start_s)

    def observe(name: str, state: ChildState, detail: str) -> None:
        if (name, state, detail) == ("verifier-0", ChildState.STARTING, "") and Configurations(cluster.spec).uses_vllm:
            progress.note(f"vLLM can take minutes to start; its log is {cluster.log_dir / name}.log")
        progress(name, state, detail)

    cluster: LocalCluster = _cluster(spec, observe, progress, autoscale=autoscale)
    public_api.check_access(spec)
    api_key = next(iter(spec.api_keys), None)
    prepared = ready = False
    with stopping_on_signals(cluster, progress) as received_signals, contextlib.ExitStack() as starting:
        try:
            starting.enter_context(progress.reminders)
            await asyncio.to_thread(cluster.prepare, progress.note)
            prepared = True
            chats = await asyncio.to_thread(_serves_chats, cluster, progress)
            async with cluster:
                ready = True
                starting.close()
                click.echo(f"paceline ready http={cluster.http_url} grpc={cluster.grpc_address} logs={cluster.log_dir}")
                if cluster.drafts:
                    configs = Configurations(cluster.spec)
                    drafters = active_drafters(configs.draft, configs.router.default_drafter)
                    progress.note(f"drafters       {drafters}")
                    if demo or measure:
                        await wait_for_drafters(cluster.grpc_address, api_key)
                if demo:
                    prompts = demo_prompts(chats=chats)
                    await compare(cluster.grpc_address, prompts, color=color, api_key=api_key, chats=chats)
                else:
                    progress.note(f"{cluster.cpu_allocation} (--threads, --set SERVICE.engine.threads)")
                    progress.note(f"ready after {time.monotonic() - start_s:.1f} s; press Ctrl-C to stop\n")
                    telemetry = Configurations(cluster.spec).router.telemetry
                    async with reporting_export(telemetry, lambda state: progress.note(f"traces         {state}")):
                        await _welcome(cluster, api_key, progress, measure=measure, chats=chats)
                        raise Unavailable(await cluster.failed())
        except asyncio.CancelledError, StartFailed:  # the same signal may have ended a loading worker
            if not received_signals:
                raise
            progress.note("stopped")
            if not prepared:
                exit_now(INTERRUPTED)  # a normal exit would wait for the download threads
            return 0 if ready and not demo else INTERRUPTED
    progress.note(f"demo: finished in {time.monotonic() - start_s:.1f} s")
    return 0


def _cluster(spec: ClusterSpec, observe: Observer, progress: StartProgress, *, autoscale: bool) -> LocalCluster:
    if not autoscale:
        if any(setting.startswith("autoscaler.") for setting in spec.settings):
            progress.note("warning: the autoscaler's settings have no effect without --autoscale")
        return LocalCluster(spec, observe=observe)
    from paceline.autoscaler.kubernetes.summary import summarise  # noqa: PLC0415
    from paceline.local.autoscaling.cluster import AutoscaledCluster  # noqa: PLC0415  # slow to import

    return AutoscaledCluster(
        spec, observe=observe, on_decision=lambda made: progress.event("autoscaler", summarise(made, time.time()))
    )


def _serves_chats(cluster: LocalCluster, progress: StartProgress) -> bool:
    if cluster.target is None or Configurations(cluster.spec).verifier.chat_template:
        return True
    chats = has_chat_template(cluster.target)
    if not chats and (advice := missing_template_advice(cluster.target)):
        progress.note(f"warning: {advice}")
    return chats


async def _welcome(
    cluster: LocalCluster, api_key: str | None, progress: StartProgress, *, measure: bool, chats: bool
) -> None:
    configs = Configurations(cluster.spec)
    keys = bool(api_key or configs.router.api_keys_file)
    if keys:
        progress.note("API key        the commands below read it from PACELINE_API_KEY")
    model = cluster.router.model_id if cluster.router else ""
    for line in next_steps(cluster.http_url, cluster.grpc_address, model, keys=keys, chats=chats):
        progress.note(line)
    if not cluster.drafts and not configures_head(configs.verifier.engine.vllm.args):
        progress.note("speculation    off: no draft workers; see --drafts")
    elif measure:
        speedup = await measure_speedup(cluster.grpc_address, sample_prompts(chats=chats), api_key, chats=chats)
        progress.note(f"speculation    {speedup}")
