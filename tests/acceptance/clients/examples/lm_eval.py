"""EleutherAI's harness: multiple choice by log-likelihood, and answers that are generated."""

import json
import os
import subprocess
from pathlib import Path
from typing import Any

SERVER = "local-completions", f"model={os.environ['MODEL']},base_url={os.environ['OPENAI_BASE_URL']}/completions"
FOLDER = os.environ["TOKENIZER"]
QUESTIONS = [
    ("Which gas do plants take in?", ["carbon dioxide", "helium", "neon", "argon"], 0),
    ("What pulls a stone to the ground?", ["light", "gravity", "sound", "heat"], 1),
    ("Which of these is a mammal?", ["a trout", "a lizard", "a whale", "a sparrow"], 2),
    ("What does a thermometer measure?", ["weight", "length", "time", "temperature"], 3),
]
CHOOSING = """
output_type: multiple_choice
doc_to_text: "Question: {{question}}\\nAnswer:"
doc_to_target: "{{answer}}"
doc_to_choice: "{{choices}}"
metric_list: [{metric: acc}, {metric: acc_norm}]
"""
WRITING = """
output_type: generate_until
doc_to_text: "Question: {{question}}\\nAnswer:"
doc_to_target: "{{choices[answer]}}"
generation_kwargs: {until: ["\\n"], max_gen_toks: 16}
metric_list: [{metric: exact_match}]
"""


def loglikelihood_in_batches_of_2() -> None:
    """Where the model's weights are at hand, the same as the harness computes by itself."""
    scores, ours = _evaluate("little_arc", CHOOSING, *SERVER)
    assert len(ours) == sum(len(choices) for _, choices, _ in QUESTIONS)
    if not any(Path(FOLDER).glob("*.safetensors")):
        return
    own_scores, own = _evaluate("little_arc", CHOOSING, "hf", f"pretrained={FOLDER},dtype=float32")
    assert scores == own_scores, (scores, own_scores)
    apart = max(abs(float(one[0]) - float(other[0])) for one, other in zip(ours, own, strict=True))
    assert apart <= 1e-3, f"log-likelihoods are up to {apart:.2g} from those of the hf backend"


def generate_until() -> None:
    _, answers = _evaluate("little_answers", WRITING, *SERVER)
    assert len(answers) == len(QUESTIONS)
    assert any(answers)
    assert not any("\n" in answer for answer in answers)


def _evaluate(task: str, definition: str, backend: str, arguments: str) -> tuple[dict[str, Any], list[Any]]:
    """A task's scores, and what the model said to each request."""
    rows = [{"question": question, "choices": choices, "answer": right} for question, choices, right in QUESTIONS]
    Path("questions.jsonl").write_text("\n".join(map(json.dumps, rows)))
    data = f"dataset_path: json\ndataset_kwargs: {{data_files: {{test: {Path('questions.jsonl').resolve()}}}}}"
    Path(f"{task}.yaml").write_text(f"task: {task}\n{data}\ntest_split: test\n{definition}")
    output = Path(task, backend)
    subprocess.run(
        [
            "lm-eval", "run", "--model", backend, "--model_args", arguments, "--batch_size", "2", "--device", "cpu",
            "--tasks", task, "--include_path", ".", "--output_path", output, "--log_samples",
        ],
        check=True,
    )  # fmt: skip
    (results,), (samples,) = output.rglob("results_*.json"), output.rglob("samples_*.jsonl")
    said = [each for line in samples.read_text().splitlines() for each in json.loads(line)["filtered_resps"]]
    return json.loads(results.read_text())["results"][task], said
