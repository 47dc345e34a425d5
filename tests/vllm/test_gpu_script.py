"""The script of `make gpu`, on the CPU and without its speed bar."""

import re
import subprocess
import sys

from paceline.evaluation.advisor.gpu_costs import read_gpu_report

from tests.e2e.hosting import PATIENT
from tests.support.waiting import PATIENCE_S
from tests.vllm.head_kit import save_dspark, save_hybrid_mtp


def run_script(*options):
    command = [sys.executable, "-m", "tests.vllm.on_cpu", "gpu", "--quick", "--check", "--draft-device=cpu"]
    command += [f"--set={setting}" for setting in (*PATIENT, f"draft.hidden.wait_ms={1e3 * PATIENCE_S}")]
    command += ["--min-share=0", "--tolerance=0.001", "--hybrid-model=", *options]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def compared_servers(output):
    return set(re.findall(r"top-p: (.*) is [\d.]+ times as fast as plain vLLM", output))


def test_lookups_a_draft_model_and_full_memory(tmp_path):
    model = save_dspark(tmp_path).folder  # unlike other random models, it repeats an answer
    small_cache = ("--max-model-len=1024", "--block-size=32", "--num-gpu-blocks-override=40")
    options = (f"--model={model}", f"--draft-model={model}", *(f"--vllm-arg={arg}" for arg in small_cache))
    output = run_script(*options, "--drafters", "ngram", "model")
    assert output.count("24 of 24 tokens are exactly plain vLLM's samples") == 2
    assert output.count("Paceline without drafts, share of the throughput") == 4
    assert int(re.search(r"need (\d+)% of the KV cache", output)[1]) > 100
    assert compared_servers(output) >= {"Paceline with ngram", "Paceline with model", "vLLM with draft_model"}
    (tmp_path / "report.txt").write_text(output)
    assert [sessions for sessions, _ in read_gpu_report(tmp_path / "report.txt").draft_steps] == [1, 2]


def test_the_shipped_drafter_on_a_draft_worker_and_as_a_head_and_a_hybrid_model(tmp_path):
    hybrid = f"--hybrid-model={save_hybrid_mtp(tmp_path).folder}"
    output = run_script("--requests=1", "--drafters", "hidden", "head", hybrid)
    assert re.findall(r"bar: (\w+): share of a prompt loaded", output) == ["head", "hybrid"]
    assert compared_servers(output) == {"Paceline with dspark", "Paceline with head", "vLLM with dspark"}
