"""The options of every run on the everyday workload."""

from argparse import ArgumentParser, ArgumentTypeError, Namespace
from collections.abc import Callable, Collection
from pathlib import Path

from paceline.common.types.workers import AUTO

from bench.everyday import workload
from bench.everyday.paceline_server import PacelineServer
from bench.lib import machine
from bench.lib.arguments import SampleSize, base_parser
from bench.native_peers.llama_cpp.gguf_files import converted
from bench.speculation.pair.cases import positive

TARGET = "HuggingFaceTB/SmolLM3-3B"
BF16 = "bf16"
Q4_K_M = "q4_k_m"


def everyday_parser(doc: str | None) -> ArgumentParser:
    options = base_parser(doc)
    add = options.add_argument
    add("--model", type=model_name, default=TARGET, help="target model (default: %(default)s)")
    add("--gguf", type=_file, metavar="FILE", help="its Q4_K_M file (default: made once by llama.cpp's quantiser)")
    add("--draft-model", type=model_name, default=AUTO, help="draft model of the default side (default: %(default)s)")
    add("--tuning", action="store_true", help="use the tuning conversations instead of the held-out ones")
    add_list_option(options, "--formats", (Q4_K_M, BF16))
    add(
        "--conversations",
        type=int,
        choices=range(1, len(workload.HELD_OUT) + 1),
        default=SampleSize(len(workload.HELD_OUT), quick=1),
        metavar="N",
        help="use the first N conversations (default: %(default)s)",
    )
    add(
        "--max-tokens",
        type=positive,
        default=SampleSize(400, quick=16),
        metavar="N",
        help="output tokens per request (default: %(default)s)",
    )
    add(
        "--block",
        type=positive,
        default=4,
        metavar="N",
        help="conversations per turn of a server; those for accepted lengths are sent at once (default: %(default)s)",
    )
    add(
        "--samples",
        type=Path,
        metavar="FOLDER",
        help="keep the samples here, and reuse them even if the source changes; a new folder measures afresh "
        "(default: a folder in Paceline's cache for each state of the source)",
    )
    add("--set", action="append", default=[], metavar="SERVICE.KEY=VALUE", help="override a setting of this checkout")
    return options


def add_list_option(options: ArgumentParser, flag: str, names: Collection[str]) -> None:
    text = f"some of {', '.join(names)} (default: all)"
    options.add_argument(flag, type=_some_of(names), default=list(names), metavar="A,B", help=text)


def selected_conversations(arguments: Namespace) -> list[workload.Conversation]:
    return (workload.TUNING if arguments.tuning else workload.HELD_OUT)[: arguments.conversations]


def default_server(arguments: Namespace, weights: str, kernels: str = "") -> PacelineServer:
    model = arguments.model if weights == BF16 else gguf_file(arguments, weights)
    return PacelineServer(model, arguments.draft_model, kernels, tuple(arguments.set))


def gguf_file(arguments: Namespace, weights: str) -> str:
    if weights == Q4_K_M and arguments.gguf:
        return str(arguments.gguf)
    return converted(arguments.model, weights.upper())


def case_name(arguments: Namespace, weights: str, kernels: str = "") -> str:
    """Other models are part of the name, so that their reports do not replace those of the defaults."""
    models = [Path(model).name for model in (arguments.model, arguments.draft_model) if model not in (TARGET, AUTO)]
    return machine.slug(" ".join([*models, weights, kernels])).replace("-", "_")


def _some_of(names: Collection[str]) -> Callable[[str], list[str]]:
    def parse(text: str) -> list[str]:
        chosen = list(dict.fromkeys(text.lower().split(",")))
        if not set(chosen) <= set(names):
            raise ArgumentTypeError(f"expected some of {', '.join(names)}, got {text}")
        return chosen

    return parse


def model_name(text: str) -> str:
    """A cluster runs in the folder of its checkout, so paths must be absolute."""
    return str(Path(text).absolute()) if Path(text).exists() else text


def _file(text: str) -> Path:
    if not Path(text).is_file():
        raise ArgumentTypeError(f"expected a file, got {text}")
    return Path(text).absolute()
