"""The speculative method `paceline` in plain vLLM, with a draft worker process that runs the target's own model."""

import json
import os
import socket
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest
import transformers
from paceline.common.runtime.programs.process import parse_ready
from paceline.common.types.params import SamplingParams
from prometheus_client.parser import text_string_to_metric_families

from bench.lib.ports import free_port
from tests.support.waiting import FOREVER_S, PATIENCE_S, until_blocking
from tests.vllm.cpu_settings import CPU_ARGS
from tests.vllm.kit import K, reference_tokens, save_tiny

PROMPTS = ([72, 101, 108, 108, 111], [*range(40, 60)])
NUM_TOKENS = 16


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    """The model's folder, and transformers' greedy tokens for PROMPTS."""
    folder = tmp_path_factory.mktemp("tiny")
    reference = save_tiny(folder)
    params = SamplingParams(temperature=0.0, max_tokens=NUM_TOKENS, ignore_eos=True)
    return folder, [reference_tokens(reference, prompt, params) for prompt in PROMPTS]


@contextmanager
def running(*command, **options):
    with subprocess.Popen(command, text=True, **options) as process:
        try:
            yield process
        finally:
            process.terminate()
            try:
                process.wait(PATIENCE_S)
            finally:
                process.kill()


@contextmanager
def draft_worker(folder):
    settings = (f"engine.model={folder}", "engine.dtype=float32", "engine.kv_tokens=4096", "engine.threads=1")
    overrides = (f"--set={setting}" for setting in (*settings, "drafters=[model]", "drain_timeout_s=0"))
    with running(sys.executable, "-m", "paceline.draft", *overrides, stdout=subprocess.PIPE) as process:
        yield process, next(filter(None, map(parse_ready, process.stdout))).address


def speculative_config(address):
    options = {"drafts": [address], "deadline_ms": 1e3 * FOREVER_S, "draft_ahead": "always"}
    return {"method": "paceline", "num_speculative_tokens": K, "speculator_options": options}


@contextmanager
def vllm_serve(folder, address, log_path, *args):
    port = free_port()
    command = (Path(sys.executable).with_name("vllm"), "serve", folder, "--host=127.0.0.1", f"--port={port}", *CPU_ARGS)
    config = f"--speculative-config={json.dumps(speculative_config(address))}"
    with (
        log_path.open("w") as log,
        running(*command, config, *args, stdout=log, stderr=log, env=os.environ | {"HF_HUB_OFFLINE": "1"}) as process,
        httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=PATIENCE_S, trust_env=False) as http,
    ):

        def healthy():
            assert process.poll() is None, log_path.read_text()
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", port)) == 0 and http.get("/health").is_success

        until_blocking(healthy, "vllm serve")
        yield http


def metric(http, name):
    families = text_string_to_metric_families(http.get("/metrics").text)
    return sum(sample.value for family in families for sample in family.samples if sample.name == name)


def complete(http, prompt):
    """Return the greedy completion, and the number of steps that verified drafts or fillers for it."""
    before = metric(http, "vllm:spec_decode_num_drafts_total")
    body = {"prompt": prompt, "max_tokens": NUM_TOKENS, "temperature": 0, "ignore_eos": True, "return_token_ids": True}
    (choice,) = http.post("/v1/completions", json=body).raise_for_status().json()["choices"]
    return choice, metric(http, "vllm:spec_decode_num_drafts_total") - before


def check_serving(model, tmp_path, *args):
    folder, (expected, _) = model
    text = transformers.AutoTokenizer.from_pretrained(folder).decode(expected, skip_special_tokens=True)
    log = tmp_path / "vllm.log"
    with draft_worker(folder) as (drafter, address), vllm_serve(folder, address, log, *args) as http:

        def num_steps():
            choice, steps = complete(http, PROMPTS[0])
            assert (choice["token_ids"], choice["text"]) == (expected, text)
            return steps

        # Prefill yields one token, and each later step K + 1. Opening a session does not hold up a step, so the first
        # step may go without a draft, and on a busy machine more of them.
        until_blocking(lambda: 0 < num_steps() <= 1 + (NUM_TOKENS - 1) / (K + 1), "a request with correct drafts")
        drafter.kill()
        drafter.wait()
        assert num_steps() >= NUM_TOKENS - 1 - expected.count(0)  # the filler is token 0
        assert "no draft worker is available" in log.read_text()


def test_vllm_serve_takes_fewer_steps_for_the_same_text_and_outlives_the_draft_worker(model, tmp_path):
    check_serving(model, tmp_path)


@pytest.mark.fleet
def test_tensor_parallel_ranks_verify_the_same_drafts(model, tmp_path, monkeypatch):
    monkeypatch.setenv("VLLM_CPU_OMP_THREADS_BIND", "nobind")  # otherwise each rank needs its own NUMA node
    check_serving(model, tmp_path, "--tensor-parallel-size=2")


def test_drafts_survive_async_scheduling_chunked_prefill_and_preemption(model, monkeypatch):
    import vllm
    from vllm.utils.argparse_utils import FlexibleArgumentParser

    folder, expected = model
    monkeypatch.setenv("VLLM_ENABLE_V1_MULTIPROCESSING", "0")
    with draft_worker(folder) as (_, address):
        config = json.dumps(speculative_config(address))
        args = [*CPU_ARGS, f"--model={folder}", f"--speculative-config={config}", "--max-num-batched-tokens=16"]
        parsed = vllm.EngineArgs.add_cli_args(FlexibleArgumentParser()).parse_args(args)
        vllm_config = vllm.EngineArgs.from_cli_args(parsed).create_engine_config()
        vllm_config.scheduler_config.async_scheduling = True  # the default on a GPU, which the CPU platform overrides
        engine = vllm.LLMEngine.from_vllm_config(vllm_config, disable_log_stats=True)
        assert engine.engine_core.engine_core.batch_queue_size > 1
        params = vllm.SamplingParams(temperature=0, max_tokens=NUM_TOKENS, ignore_eos=True)

        def drafted_after_preemption():
            for number, prompt in enumerate(PROMPTS):
                engine.add_request(str(number), {"prompt_token_ids": prompt}, params)
            tokens, drafted, preempted = {}, [], False
            while engine.has_unfinished_requests():
                for output in engine.step():
                    new = list(output.outputs[0].token_ids)
                    if preempted and len(new) - len(tokens.get(output.request_id, ())) > 1:
                        drafted.append(output.request_id)
                    tokens[output.request_id] = new
                if not preempted and len(tokens) == len(PROMPTS):
                    preempted = engine.reset_prefix_cache(reset_running_requests=True)
            assert [tokens["0"], tokens["1"]] == expected
            return drafted.count("1") > 1  # one may have been in flight at the preemption

        try:
            engine.engine_core.execute_dummy_batch()  # as an idle data-parallel rank does
            until_blocking(drafted_after_preemption, "accepted drafts after a preemption")
        finally:
            engine.engine_core.shutdown()


@pytest.mark.quick
@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"speculator_options": {"drafts": ["127.0.0.1:1"], "deadline": 5}}, "deadline: expected a known field"),
        ({"speculator_options": None}, "drafts: expected a value"),
        ({"draft_sample_method": "probabilistic"}, "draft_sample_method: expected greedy"),
        ({"enable_adaptive_verification": True}, "enable_adaptive_verification: .* leave it out"),
        ({"model": "small"}, "the draft workers load the draft model"),
        ({"target_parallel_config": SimpleNamespace(pipeline_parallel_size=2)}, "pipeline_parallel_size: expected 1"),
    ],
)
def test_bad_settings_fail_before_the_model_loads(change, message):
    from vllm.config import SpeculativeConfig
    from vllm.plugins import load_general_plugins

    load_general_plugins()
    with pytest.raises(ValueError, match=message):
        SpeculativeConfig(**speculative_config("127.0.0.1:1") | change)
