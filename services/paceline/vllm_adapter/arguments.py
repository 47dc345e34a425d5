"""Builds vLLM's engine arguments from a verifier's configuration."""

import copy
from collections.abc import Sequence
from dataclasses import fields
from pathlib import Path
from typing import NoReturn

from vllm.engine.arg_utils import EngineArgs
from vllm.utils.argparse_utils import FlexibleArgumentParser

from paceline.common.config.verifier import VerifierConfig
from paceline.common.types.errors import InvalidRequest
from paceline.engine.layers.projection import Projector
from paceline.vllm_adapter import head
from paceline.vllm_adapter.registration import VERIFIER_METHOD
from paceline.vllm_adapter.speculator import speculator_options
from paceline.vllm_adapter.step_inputs import HEAD_DEPTH_KEY
from paceline.vllm_adapter.widths import captured_batch_sizes, width_schedule

FIELD = "engine.vllm.args"
_OWN_SAMPLER = "Paceline does the sampling"
_MORE_VERIFIERS = "run more verifiers instead"
_OWN_TIERS = "Paceline has its own cache tiers; see the `cache` section"
# Arguments that must keep their defaults, with the reason or the alternative.
RESERVED = {
    "model": "set engine.model",
    "tokenizer": "the tokenizer comes from engine.model",
    "revision": "download that revision and set engine.model to its folder",
    "worker_cls": "Paceline brings its own worker",
    "logits_processors": _OWN_SAMPLER,
    "logprobs_mode": _OWN_SAMPLER,
    "watermark_config": _OWN_SAMPLER,
    "kv_transfer_config": _OWN_TIERS,
    "kv_offloading_size": _OWN_TIERS,
    "enable_lora": "merge the adapter into its base model",
    "pipeline_parallel_size": "drafts cannot be injected into a pipeline; use --tensor-parallel-size",
    "data_parallel_size": _MORE_VERIFIERS,
}
_GRAPH_SIZE_FIELDS = (
    "cudagraph_capture_sizes",
    "max_cudagraph_capture_size",
    "decode_cudagraph_capture_request_sizes",
    "max_decode_cudagraph_capture_requests",
)
_SHORTHANDS = {"method": "spec_method", "model": "spec_model", "num_speculative_tokens": "spec_tokens"}


class _Parser(FlexibleArgumentParser):
    def error(self, message: str) -> NoReturn:
        raise InvalidRequest(FIELD, problem=f"vLLM refused these arguments: {message}")


def parse(arguments: Sequence[str], folder: Path) -> EngineArgs:
    """Parse a user's arguments as ``vllm serve`` would. Raises InvalidRequest for invalid or reserved ones."""
    parser = EngineArgs.add_cli_args(_Parser(add_help=False))
    parsed = vars(parser.parse_args(list(arguments)))
    defaults = vars(parser.parse_args([]))
    for name, hint in RESERVED.items():
        if parsed[name] != defaults[name]:
            raise InvalidRequest(FIELD, problem=f"--{name.replace('_', '-')} cannot be set here", hint=hint)
    shorthands = {key: parsed.pop(name) for key, name in _SHORTHANDS.items()}
    parsed["speculative_config"] = head.checked_options(parsed["speculative_config"], shorthands)
    parsed["model"] = str(folder)  # offline, the constructor looks its model up in the hub's cache
    return EngineArgs(**{field.name: parsed[field.name] for field in fields(EngineArgs) if field.name in parsed})


def build(config: VerifierConfig, folder: Path, projectors: Sequence[Projector] = ()) -> EngineArgs:
    """Combine the user's arguments with Paceline's, except those of ``with_widths``. The user's win."""
    engine = config.engine
    args = parse(engine.vllm.args, folder)
    if engine.vllm.head == "off":
        args.speculative_config = None
    args.skip_tokenizer_init = True
    args.worker_cls = "paceline.vllm_adapter.worker.VerifierWorker"
    args.logits_processors = ["paceline.vllm_adapter.logits_processor:AgreementProcessor"]
    has_head = args.speculative_config is not None
    if has_head and projectors:
        hint = "the head takes the hidden states; with `paceline serve`, pass --drafter-checkpoint none"
        raise InvalidRequest("projectors", expected=f"none with {head.FIELD}", got=list(config.projectors), hint=hint)
    args.speculative_config = args.speculative_config or {
        "method": VERIFIER_METHOD,
        "speculator_options": speculator_options([Path(name).expanduser() for name in config.projectors], projectors),
    }
    args.speculative_config.setdefault("num_speculative_tokens", engine.vllm.num_speculative_tokens)
    if args.dtype == "auto" and engine.dtype != "bfloat16":  # bfloat16 is only the default, which older GPUs lack
        args.dtype = engine.dtype
    if args.max_num_seqs is None:
        args.max_num_seqs = min(config.max_sessions, config.max_queue)
    if not config.share_prefixes:
        args.enable_prefix_caching = False
    return args


def with_widths(built: EngineArgs, max_width: int) -> EngineArgs:
    """Return a copy whose steps verify up to ``max_width`` drafts, and at least as many as its head drafts."""
    args = copy.copy(built)
    depth = args.speculative_config["num_speculative_tokens"]
    max_width = max(max_width, depth)
    schedule = width_schedule(max_width, args.max_num_seqs, depth)
    options = {"num_speculative_tokens": max_width, "num_speculative_tokens_per_batch_size": schedule}
    args.speculative_config = args.speculative_config | options
    args.additional_config = {**args.additional_config, HEAD_DEPTH_KEY: depth}
    if not _sizes_graphs(args):
        args.compilation_config = copy.copy(args.compilation_config)  # the default is shared
        args.compilation_config.decode_cudagraph_capture_request_sizes = captured_batch_sizes(schedule)
    args.max_num_active_seqs = args.max_num_active_seqs or args.max_num_seqs
    args.max_num_seqs = schedule[-1][1]
    if args.max_num_batched_tokens is not None:  # vLLM requires a token for every request
        args.max_num_batched_tokens = max(args.max_num_batched_tokens, args.max_num_seqs)
    return args


def _sizes_graphs(args: EngineArgs) -> bool:
    """Some of these settings are also arguments of their own."""
    owners = (args, args.compilation_config)
    return any(getattr(owner, name, None) is not None for owner in owners for name in _GRAPH_SIZE_FIELDS)
