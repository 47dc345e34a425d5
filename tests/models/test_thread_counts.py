"""A fused model has the same bits and numerics class at any thread count, and its work divides among large teams."""

from dataclasses import replace

import pytest
import torch
import transformers
from paceline.common.types.params import SamplingParams
from paceline.engine import numerics
from paceline.engine.backends.cpu import native
from paceline.engine.backends.cpu.variants import PORTABLE

from bench.engine.cores.__main__ import BARS, WHOLE_STEP, speedups
from bench.engine.cores.work import ANY_THREAD, Cost, Work, duration
from tests.models import gemma4_and_gpt_oss, hybrids
from tests.models.engine_tiny import COMMON, configs, greedy_slice, plan, random_tokens, tiny_engine

pytestmark = pytest.mark.skipif(not native.variants(), reason="no kernels for this processor")

CPU = torch.device("cpu")
# Three threads divide its seven query heads unevenly, and its MLP has more panels than 65 threads.
WIDE = transformers.Qwen3Config(
    **COMMON | {"num_attention_heads": 7, "num_key_value_heads": 1, "intermediate_size": 70 * 32}, head_dim=32
)
MODELS = {
    "dense": (WIDE, torch.bfloat16, ""),
    "sliding window": (configs()["gemma3"], torch.float32, ""),
    "int8": (configs()["llama"], torch.bfloat16, "int8"),
    "int4": (WIDE, torch.bfloat16, "int4"),
    "experts and sinks": (gemma4_and_gpt_oss.config_of("gpt_oss"), torch.bfloat16, ""),
    "shared KV": (gemma4_and_gpt_oss.config_of("gemma4_small").text_config, torch.bfloat16, ""),
    "recurrent, quantised experts": (hybrids.config_of("qwen3_5_moe").text_config, torch.bfloat16, "w8a8"),
    "convolution": (hybrids.config_of("lfm2"), torch.bfloat16, ""),
}


@pytest.fixture(autouse=True)
def restore_threads():
    threads = torch.get_num_threads()
    yield
    torch.set_num_threads(threads)


def run_session(engine):
    """Return the bytes of the logits of each kind of step, and some sampled tokens."""
    tokens = random_tokens(1, 200)
    plans = {
        "prefill": plan(greedy_slice("a", 0, tokens[:188], 1)),
        "decoding": plan(greedy_slice("a", 188, tokens[188:189])),
        "verification": plan(greedy_slice("a", 189, tokens[189:194])),
        "rollback in a batch": plan(greedy_slice("a", 191, (5, 6)), greedy_slice("b", 0, tokens[:20], 1)),
    }
    assert all(engine.reserve(name, 220) for name in "ab")
    results = {name: engine.forward(step).view(torch.uint8).numpy().tobytes() for name, step in plans.items()}
    sampled = replace(greedy_slice("b", 20, tokens[:4]), sampling=SamplingParams(seed=1, top_p=0.9))
    return results | {"samples": engine.step(plan(sampled)).samples}


@pytest.mark.parametrize("name", MODELS)
def test_bits_and_class_do_not_depend_on_the_thread_count(name):
    config, dtype, weights = MODELS[name]

    def load_and_run(threads):
        torch.set_num_threads(threads)
        engine = tiny_engine(config, dtype, weights=weights, kv_tokens=512)
        assert engine.prepared.fused_model is not None
        assert engine.info.resources.threads == threads
        return run_session(engine) | {"class": engine.info.numerics_class}

    expected = load_and_run(1)
    for threads in (3, 65, 128):
        results = load_and_run(threads)
        assert [key for key in expected if results[key] != expected[key]] == [], threads


def test_a_machine_specific_fused_class_is_the_released_one_of_two_threads():
    def facts(threads, **options):
        torch.set_num_threads(threads)
        return numerics.facts(fingerprint="f", dtype=torch.bfloat16, device=CPU, engine={}, **options)

    assert facts(1, thread_invariant=True) == facts(3, thread_invariant=True) == facts(2) != facts(3)


def test_an_unfused_class_names_its_thread_count():
    torch.set_num_threads(1)
    assert tiny_engine(configs()["gpt2"]).info.numerics["threads"] == "1"


def test_a_phase_lasts_as_long_as_its_busiest_thread():
    repeated = [Work("kernel", thread, values=10, rows=1) for thread in range(4)]
    tasks = [Work("kernel", ANY_THREAD, values=100, rows=2)] * 5
    assert duration([repeated, tasks], 4, {"kernel": Cost(load=1, per_row=1)}) == 20 + 2 * 300


def test_decoding_one_request_divides_among_many_cores():
    calculated = speedups(native.kernels(torch.bfloat16, CPU, PORTABLE), "Q4_K_M", "decoding")
    # One thread reads 8 KV heads for 32 query heads. Of 64 threads, the busiest reads one for one.
    assert calculated["attention"][64] == (8 + 32) / (1 + 1)
    assert all(calculated[WHOLE_STEP][cores] >= bar for cores, bar in BARS.items())
