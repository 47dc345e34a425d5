"""Compares the speed and quality of int8 and int4 weights with the same model in bfloat16.

Speed: interleaved steps of 1, 8 and 64 rows at context 256. The model's bare matmuls are timed too, on the native
kernels and on torch's operators for quantised weights.

Quality: the bfloat16 model completes prompts greedily, and every model then scores the prompts and completions.
Printed are the perplexity of both and, over the completions, the share of unchanged greedy tokens and the mean KL
divergence from the bfloat16 model. Two variants that the engine does not offer are scored as well: int4 with the LM
head in int4 too, and int4 with its groups shifted by half a group. The second matters because a model that was stored
in 4 bits before, as the demo model was, has groups that line up with int4's.

Bars:
- Quantised steps are at least as fast as bfloat16 steps at 1 and 8 rows.
- At 64 rows, where matmuls are compute-bound, int8 keeps 0.9 of the speed. int4, which applies a scale and an offset
  every 32 inputs, keeps 0.67.
- int8 keeps at least 95 % of the greedy tokens.
"""

from __future__ import annotations

import gc
import sys
from argparse import Namespace
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from paceline.engine.assembly import EngineSpec, load_engine
from paceline.engine.backends.cpu import native
from paceline.engine.backends.cpu.linear import NativeLinear
from paceline.engine.interface import Slice, StepPlan
from paceline.engine.layers.quantisation import GROUP, quantise
from paceline.engine.loader import resolver
from paceline.engine.loader.hugging_face import load_model
from paceline.engine.prepare import TorchOptions
from paceline.engine.torch_engine import TorchEngine
from paceline.text.codec import TextCodec
from paceline.types.params import SamplingParams
from torch import Tensor, nn

from bench.engine.floor import Matmul, trace_matmuls
from bench.engine.steps import StepShape, prepare_step
from bench.lib import stats
from bench.lib.arguments import SampleSize, mixed, parser
from bench.lib.progress import track
from bench.lib.report import benchmark_run

GREEDY = SamplingParams(temperature=0)
SCHEMES = ("int8", "int4")
MIN_SPEEDUPS = {  # over bfloat16
    StepShape(1, 1, 256): {"int8": 1.0, "int4": 1.0},
    StepShape(1, 8, 256): {"int8": 1.0, "int4": 1.0},
    StepShape(8, 8, 256): {"int8": 0.9, "int4": 0.67},
}
MIN_INT8_AGREEMENT = 0.95
KV_TOKENS = 1024
Layer = Callable[[Tensor], Tensor]


@dataclass(frozen=True, slots=True)
class Text:
    """A prompt followed by the bfloat16 model's completion."""

    tokens: tuple[int, ...]
    prompt_len: int


@dataclass(frozen=True, slots=True)
class Scores:
    """One model's scores on all texts."""

    prompt_perplexities: list[float]
    completion_perplexities: list[float]
    num_agreed: int  # greedy tokens that equal the bfloat16 model's
    total_kl: float  # summed over the completions' tokens


def logprobs(engine: TorchEngine, text: Text) -> Tensor:
    """Return the next-token log probabilities [tokens - 1, V] after every token but the last."""
    tokens = text.tokens[:-1]
    if not engine.reserve("text", len(tokens)):
        raise RuntimeError(f"expected texts of at most {KV_TOKENS} tokens, got {len(tokens)}")
    logits = engine.forward(StepPlan(0, (Slice("text", 0, tokens, len(tokens), GREEDY, text.prompt_len),)))
    engine.free("text", keep=False)
    return logits.float().log_softmax(1)


def generate_greedy(engine: TorchEngine, prompt: Sequence[int], max_tokens: int) -> Text:
    tokens = list(prompt)
    num_computed = 0
    if not engine.reserve("completion", len(prompt) + max_tokens):
        raise RuntimeError(f"expected a prompt and completion of at most {KV_TOKENS} tokens")
    while len(tokens) < len(prompt) + max_tokens and tokens[-1] not in engine.info.eos_token_ids:
        piece = Slice("completion", num_computed, tuple(tokens[num_computed:]), 1, GREEDY, len(prompt))
        num_computed = len(tokens)
        tokens += engine.step(StepPlan(0, (piece,))).samples[0]
    engine.free("completion", keep=False)
    return Text(tuple(tokens), len(prompt))


def score(name: str, engine: TorchEngine, reference: TorchEngine, texts: Sequence[Text]) -> Scores:
    prompt_perplexities, completion_perplexities = [], []
    num_agreed = 0
    total_kl = 0.0
    for text in track(texts, f"texts scored by {name}"):
        actual = logprobs(engine, text)
        expected = logprobs(reference, text)
        losses = -actual.gather(1, torch.tensor(text.tokens[1:])[:, None])[:, 0]
        start = text.prompt_len - 1  # the row that predicts the completion's first token
        prompt_perplexities.append(float(losses[:start].mean().exp()))
        completion_perplexities.append(float(losses[start:].mean().exp()))
        actual = actual[start:]
        expected = expected[start:]
        num_agreed += int((actual.argmax(1) == expected.argmax(1)).sum())
        total_kl += float((expected.exp() * (expected - actual)).sum())
    return Scores(prompt_perplexities, completion_perplexities, num_agreed, total_kl)


def fake_quantise(weight: Tensor, *, bits: int, group_shift: int) -> Tensor:
    """Quantise and dequantise a weight, with groups that start ``group_shift`` inputs later."""
    return quantise(weight.roll(-group_shift, 1), bits).dequantised(weight.dtype).roll(group_shift, 1)


def load_fake_int4(arguments: Namespace, *, head_bits: int, group_shift: int) -> TorchEngine:
    """Return a bfloat16 engine whose weights were rounded to int4, and those of its LM head to ``head_bits``."""
    model = load_model(resolver.fetch(arguments.model), dtype=torch.bfloat16)
    head = model.get_output_embeddings()
    with torch.no_grad():
        for module in model.modules():
            if type(module) is nn.Linear:
                bits = head_bits if module is head else 4
                weight = fake_quantise(module.weight, bits=bits, group_shift=0 if bits == 8 else group_shift)
                module.weight = nn.Parameter(weight)  # not in place: the head may be tied to the embedding
    return TorchEngine(model, model_id="changed", fingerprint="changed", options=TorchOptions(kv_tokens=KV_TOKENS))


def load(arguments: Namespace, weights: str) -> tuple[TorchEngine, TextCodec]:
    """Load an engine as a verifier would."""
    spec = EngineSpec(model=arguments.model, threads=arguments.threads, kv_tokens=KV_TOKENS, weights=weights)
    loaded = load_engine(spec)
    if not isinstance(loaded.engine, TorchEngine):
        raise SystemExit("--model: this benchmark needs a real model")
    return loaded.engine, TextCodec(loaded.tokenizer_files)


def check_quality(arguments: Namespace, engines: dict[str, TorchEngine], codec: TextCodec) -> bool:
    reference = engines["bfloat16"]
    texts = []
    for text in track(mixed(arguments.prompts), "completions"):
        prompt = codec.encode(codec.render_chat([{"role": "user", "content": text}]))
        texts.append(generate_greedy(reference, prompt, arguments.tokens))
    baseline = score("bfloat16", reference, reference, texts)
    num_tokens = sum(len(text.tokens) - text.prompt_len for text in texts)
    loaders: dict[str, Callable[[], TorchEngine]] = {name: partial(engines.__getitem__, name) for name in SCHEMES}
    loaders["int4, head int4"] = partial(load_fake_int4, arguments, head_bits=4, group_shift=0)
    shift = GROUP // 2
    loaders[f"int4, groups shifted by {shift}"] = partial(load_fake_int4, arguments, head_bits=8, group_shift=shift)
    print(f"quality over {len(texts)} prompts and {num_tokens} tokens of greedy bfloat16 completions:")
    agreement = {}
    for name, loader in loaders.items():
        scores = score(name, loader(), reference, texts)
        agreement[name] = scores.num_agreed / num_tokens
        print(
            f"{name}: perplexity / bfloat16's on prompts "
            f"{stats.ratio(scores.prompt_perplexities, baseline.prompt_perplexities)}, on completions "
            f"{stats.ratio(scores.completion_perplexities, baseline.completion_perplexities)}; "
            f"greedy tokens kept {agreement[name]:.1%}; KL {scores.total_kl / num_tokens:.4f}",
            flush=True,
        )
    label = f"int8 keeps at least {MIN_INT8_AGREEMENT:.0%} of greedy tokens: {agreement['int8']:.1%}"
    return stats.bars({label: agreement["int8"] >= MIN_INT8_AGREEMENT})


def check_step_speed(engines: dict[str, TorchEngine], repeats: int) -> bool:
    met = True
    for shape, min_speedups in MIN_SPEEDUPS.items():
        gc.collect()
        steps = [prepare_step(engine, shape)[0] for engine in engines.values()]
        seconds = dict(zip(engines, stats.interleaved(repeats, *steps), strict=True))
        print(f"step {shape}: ms " + ", ".join(f"{name} {stats.millis(times)}" for name, times in seconds.items()))
        for name, min_speedup in min_speedups.items():
            speedup = stats.ratio(seconds["bfloat16"], seconds[name])
            met &= stats.at_least(f"step {shape}, bfloat16 / {name}", speedup, min_speedup)
    return met


def time_matmuls(matmuls: Sequence[Matmul], repeats: int) -> None:
    """Print the time of a model's bare matmuls with random weights, on the kernels and on torch's operators."""
    kernels = native.kernels(torch.bfloat16, torch.device("cpu"))
    if kernels is None:
        print("matmuls: skipped, because there are no native kernels on this machine")
        return
    builders: dict[str, Callable[[Matmul], Layer]] = {
        name: partial(_native_layer, kernels, bits) for name, bits in (("bfloat16", 16), ("int8", 8), ("int4", 4))
    }
    builders["torch int8"] = _torch_int8_layer
    if all(matmul.n % 16 == 0 and matmul.k % GROUP == 0 for matmul in matmuls):  # torch rejects other shapes
        builders["torch int4"] = _torch_int4_layer
    layers = {name: list(map(build, matmuls)) for name, build in track(builders.items(), "weight formats packed")}
    for rows in (1, 8, 64):
        by_width = {matmul.k: torch.randn(rows, matmul.k).to(torch.bfloat16) for matmul in matmuls}
        inputs = [by_width[matmul.k] for matmul in matmuls]
        passes = [partial(_run_layers, format_layers, inputs) for format_layers in layers.values()]
        seconds = dict(zip(layers, stats.interleaved(repeats, *passes), strict=True))
        figures = [f"{name} {stats.millis(times)}" for name, times in seconds.items()]
        figures += [
            f"torch {name} / {name} {stats.ratio(seconds[f'torch {name}'], seconds[name])}"
            for name in SCHEMES
            if f"torch {name}" in seconds
        ]
        print(f"matmuls of {rows} rows: ms {', '.join(figures)}", flush=True)


def _run_layers(layers: Sequence[Layer], inputs: Sequence[Tensor]) -> None:
    for layer, hidden in zip(layers, inputs, strict=True):
        layer(hidden)


def _random_weight(matmul: Matmul, bits: int) -> Any:
    weight = matmul.random_weight().to(torch.bfloat16)
    return weight if bits == 16 else quantise(weight, bits)


def _native_layer(kernels: native.Kernels, bits: int, matmul: Matmul) -> Layer:
    return NativeLinear(_random_weight(matmul, bits), None, kernels=kernels)


def _torch_int8_layer(matmul: Matmul) -> Layer:
    quantised = _random_weight(matmul, 8)
    scales = quantised.scales[:, 0].contiguous()
    return lambda hidden: torch.ops.aten._weight_int8pack_mm(hidden, quantised.integers, scales)  # noqa: SLF001


def _torch_int4_layer(matmul: Matmul) -> Layer:
    quantised = _random_weight(matmul, 4)
    packed = torch.ops.aten._convert_weight_to_int4pack_for_cpu(quantised.integers.int(), 1)  # noqa: SLF001
    # torch's offset is the value of the integer 8; ours is the value of 0.
    midpoints = (quantised.offsets.float() + 8 * quantised.scales.float()).to(torch.bfloat16)
    group_params = torch.stack([quantised.scales.t(), midpoints.t()], 2).contiguous()
    return lambda hidden: torch.ops.aten._weight_int4pack_mm_for_cpu(hidden, packed, GROUP, group_params)  # noqa: SLF001


def measure(arguments: Namespace) -> bool:
    torch.set_num_threads(arguments.threads)
    reference, codec = load(arguments, "")
    engines = {"bfloat16": reference} | {name: load(arguments, name)[0] for name in track(SCHEMES, "engines loaded")}
    print("; ".join(f"{engine.info.model_id}: matmul {engine.info.numerics['matmul']}" for engine in engines.values()))
    with torch.inference_mode():
        met = check_step_speed(engines, max(arguments.repeats, stats.MIN_REPEATS))
        matmuls = trace_matmuls(load_model(resolver.fetch(arguments.model), dtype=torch.bfloat16))
        time_matmuls(matmuls, max(arguments.repeats // 2, stats.MIN_REPEATS))
        met &= check_quality(arguments, engines, codec)
    return met


def main() -> int:
    options = parser(__doc__)
    options.add_argument(
        "--prompts", type=int, default=SampleSize(24, quick=5), help="prompts, at least 5 (default: %(default)s)"
    )
    options.add_argument("--tokens", type=int, default=96, help="maximum tokens per completion (default: %(default)s)")
    options.add_argument(
        "--repeats", type=int, default=SampleSize(15, quick=5), help="timings per step (default: %(default)s)"
    )
    with benchmark_run(options) as arguments:
        if arguments.prompts < stats.MIN_REPEATS:
            options.error(f"expected --prompts {stats.MIN_REPEATS} or more")
        met = measure(arguments)
    return 0 if met or not arguments.check else 1


if __name__ == "__main__":
    sys.exit(main())
