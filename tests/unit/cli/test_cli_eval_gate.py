"""Scores and baselines of ``paceline eval``, against a scripted server."""

import json
from contextlib import chdir
from dataclasses import dataclass, field
from pathlib import Path

import grpc
import pytest
from click.testing import CliRunner
from paceline.cli.main import paceline
from paceline.evaluation.baseline import Report
from paceline.evaluation.gate import Tolerances, compare
from paceline.v1 import common_pb2, generation_pb2

from tests.unit.cli.cli_scripted import ACCEPTED, BONUS, TARGET_ONLY, Scripted, completed, started, tokens

BASE = Path("base.json")
GATE = "--baseline base.json --max-speedup-drop 1"  # so that no result depends on this machine's speed
ADDED_KEYS = ("prompts_digest", "interrupted", "tokens_per_second", "scores", "gate", "turns")


@dataclass
class Cluster:
    """Answers each prompt from a table, in one round."""

    replies: dict[str, str] = field(default_factory=lambda: {"a": "<think>9</think>It is $1,000.", "b": "2", "c": "0"})
    accepted: int = 3
    truncated: bool = False
    server: Scripted = field(init=False)

    def script(self, request, context):
        yield started()
        reply = self.replies.get(request.chat.messages[-1].content)
        if reply is None:
            context.abort(grpc.StatusCode.INTERNAL, "the step failed")
        if request.speculation.mode == generation_pb2.SPECULATION_MODE_OFF or not self.accepted:
            sources, drafted = [TARGET_ONLY], 0
        else:
            sources, drafted = [ACCEPTED] * self.accepted + [BONUS], 3
        yield tokens(0, reply, *sources, drafted=drafted)
        end = completed(len(sources))
        if self.truncated:
            end.completed.finish.reason = common_pb2.FINISH_REASON_LENGTH
        yield end

    def run(self, arguments, prompts="set.jsonl"):
        self.server.requests.clear()
        line = f"eval {prompts} --address {self.server.address} {arguments}"
        return CliRunner().invoke(paceline, line, catch_exceptions=False)

    def refuses(self, arguments, message, prompts="set.jsonl"):
        result = self.run(arguments, prompts)
        assert (result.exit_code, message in result.stderr, self.server.requests) == (2, True, []), result.output


def write_set(**answers):
    lines = (json.dumps({"prompt": prompt, "answer": answer}) for prompt, answer in answers.items())
    Path("set.jsonl").write_text("\n".join(lines))


def read(path=BASE):
    return json.loads(Path(path).read_text())


@pytest.fixture
def cluster(tmp_path):
    """Two of three answers are right, and ``base.json`` records that."""
    cluster = Cluster()
    with chdir(tmp_path), Scripted(cluster.script) as cluster.server:
        write_set(a=1000, b="1 + 1\n#### 2", c=3)
        assert cluster.run("--scorer numeric --drafter ngram --drafter model --json base.json").exit_code == 0
        yield cluster


def test_an_unchanged_cluster_passes_and_may_replace_the_baseline(cluster):
    assert read()["scores"]["variants"]["plain"]["by_prompt"] == [1, 1, 0]
    BASE.chmod(0o640)
    result = cluster.run(f"--scorer numeric {GATE} --json base.json")
    assert (result.exit_code, "Gate passed: 0 of 3 checks" in result.stdout) == (0, True), result.output
    assert (read()["gate"]["passed"], BASE.stat().st_mode & 0o777) == (True, 0o640)


def test_a_lower_score_fails_and_keeps_both_reports(cluster):
    before = BASE.read_bytes()
    Path("link.json").symlink_to(BASE)
    cluster.replies["b"] = "5"
    for destination, report in (("base", "base.failed-1"), ("base", "base.failed-2"), ("link", "link.failed-1")):
        result = cluster.run(f"--scorer numeric {GATE} --json {destination}.json")
        assert (result.exit_code, BASE.read_bytes()) == (3, before)
        gate = read(f"{report}.json")["gate"]
        assert (gate["passed"], {check["metric"] for check in gate["checks"] if check["regressed"]}) == (
            False,
            {"score"},
        )
    assert "Prompts that score lower, counted from 1: 2." in result.stdout
    assert cluster.run(f"--scorer numeric {GATE} --max-score-drop 0.34").exit_code == 0


@pytest.mark.parametrize("accepted", [2, 0])
def test_lower_acceptance_fails_if_asked_for_also_against_a_report_of_an_earlier_release(cluster, accepted):
    BASE.write_text(json.dumps({key: value for key, value in read().items() if key not in ADDED_KEYS}), "utf-16")
    result = cluster.run(f"--scorer numeric {GATE}")
    assert (result.exit_code, "has no scores" in result.stdout, "earlier release" in result.stdout) == (0, True, True)
    cluster.refuses(f"{GATE} --limit 2", "the prompts were 3 in set and are now 2 in set")
    cluster.accepted = accepted
    result = cluster.run(f"{GATE} --max-acceptance-drop 0.05")
    assert (result.exit_code, "ngram tau" in result.stderr) == (3, True)
    assert cluster.run(GATE).exit_code == 0


def test_an_interrupted_run_does_not_pass(cluster):
    baseline, current = (Report.model_validate(read() | {"interrupted": flag}) for flag in (False, True))
    assert not compare(baseline, current, Tolerances()).passed


def test_each_wrong_answer_is_listed_with_its_request_id(cluster):
    cluster.replies["c"] = "0 \x1b[2J"
    result = cluster.run("--scorer numeric --json out.json")
    (wrong,) = read("out.json")["scores"]["wrong_answers"]
    request_id = started().started.request_id
    assert wrong == {"prompt": 3, "score": 0, "request_ids": {"plain": request_id, "default": request_id}}
    assert f"Prompt 3 scores 0; request {request_id} (plain)" in result.stdout
    assert "answer     '0 \\x1b[2J'\n    reference  '3'" in result.stdout
    write_set(a=5)
    assert "Every answer scores 0" in cluster.run("--scorer numeric").stdout


@pytest.mark.parametrize(
    ("reference", "audit", "truncated", "score"),
    [
        ("It is $1,000.<|im_end|>", {"finish": "stop"}, False, 1),  # as release 0.6.0 exported it
        ("It is $1,000.<end_of_turn>", {"finish": "stop"}, False, 1),
        ("It is<|im_end|>", {"finish": "stop"}, False, 0),
        ("It is", {"finish": "length"}, False, 1),
        ("It was", {"finish": "length"}, False, 0),
        ("It is", {"finish": "stop", "complete": True}, False, 0),
        ("It is", {"finish": "stop", "complete": False}, False, 1),
        ("It is $1,000. Or so.", {"finish": "stop", "complete": True}, True, 1),
        ("It is $1,000. Or so.", {"finish": "stop", "complete": True}, False, 0),
    ],
)
def test_an_exported_answer_is_compared_as_far_as_both_go(cluster, reference, audit, truncated, score):
    messages = [{"role": "user", "content": "a"}, {"role": "assistant", "content": reference}]
    Path("set.jsonl").write_text(json.dumps({"messages": messages, "audit": audit | {"request_id": "r"}}))
    cluster.truncated = truncated
    cluster.run("--scorer exact --json out.json")
    assert read("out.json")["scores"]["variants"]["plain"]["score"] == score


def test_a_failed_request_cannot_pass_or_touch_the_baseline(cluster):
    before = BASE.read_bytes()
    del cluster.replies["c"]  # the wrong answer, without which the score would rise
    assert cluster.run(f"--scorer numeric {GATE} --json base.json").exit_code == 1
    assert BASE.read_bytes() == before


def test_a_run_that_differs_from_the_baseline_is_refused_before_any_request(cluster):
    for option in ("--temperature 0.5", "--max-tokens 9", "--speculation 7", "--concurrency 2", "--turns 2"):
        cluster.refuses(f"--scorer numeric {GATE} {option}", f"{option.split()[0]} was")
    cluster.refuses(GATE, "--scorer was numeric and is now not set")
    write_set(a=1000, b=2, c=0)
    cluster.refuses(f"--scorer numeric {GATE}", "the references or the schema have changed")
    write_set(a=1000, b=2, d=3)
    cluster.refuses(f"--scorer numeric {GATE}", "the text or the order of the prompts has changed")


def test_a_missing_drafter_is_refused_unless_it_was_left_out_by_choice(cluster):
    record = read()
    record["drafters"]["gone\x1b"] = record["drafters"]["ngram"]
    record["turns"]["gone\x1b"] = record["turns"]["ngram"]
    BASE.write_text(json.dumps(record))
    cluster.refuses(f"--scorer numeric {GATE}", "this run lacks: gone\\x1b")
    result = cluster.run(f"--scorer numeric {GATE} --drafter ngram")
    assert (result.exit_code, "not compared: gone\\x1b, model" in result.stdout) == (0, True)


def test_a_damaged_or_wrong_baseline_is_refused_before_any_request(cluster):
    good = BASE.read_text()
    not_a_number = good.replace('"tau": 4.0', '"tau": NaN')
    changed = (
        json.dumps(read() | change)
        for change in (
            {"drafters": {}},
            {"interrupted": True},
            {"ask": 1},
            {"turns": {"plain": {"tokens": [1], "seconds": []}}},
        )
    )
    for content in ("", "[]", "{}", good[:-30], good + good, not_a_number, *changed):
        BASE.write_text(content)
        cluster.refuses(f"--scorer numeric {GATE}", "base.json")
    cluster.refuses("--baseline missing.json", "--baseline")


def test_invalid_options_are_refused_before_any_request(cluster):
    cluster.refuses("--max-score-drop 0.1", "requires --baseline")
    cluster.refuses(f"{GATE} --max-score-drop nan", "a number from 0 to 1")
    cluster.refuses("--scorer fuzzy", "exact, numeric, json-schema")
    cluster.refuses("--scorer json-schema", "--schema")
    cluster.refuses("--answers set.jsonl", "require --scorer")
    cluster.refuses("--json missing/out.json", "an existing folder")
    cluster.refuses("--json set.jsonl", "is an input")
    write_set(a=1, b="1,5")
    cluster.refuses("--scorer numeric", "the reference of prompt 2")
    write_set(a=None)
    cluster.refuses("--scorer exact", "expected reference answers")


def test_answers_come_from_a_separate_file_of_the_same_length(cluster):
    Path("answers.txt").write_bytes(b"\xef\xbb\xbf7\r\n2\r\n0\r\n\r\n")
    Path("answers.jsonl").write_text('{"id": 1000, "Answer": 7}\n"2"\n0\n')
    for name in ("answers.txt", "answers.jsonl"):
        assert cluster.run(f"--scorer numeric --answers {name} --limit 2 --json out.json").exit_code == 0
        assert read("out.json")["scores"]["variants"]["default"]["by_prompt"] == [0, 1]
    Path("answers.txt").write_text("7\n\n0\n")
    cluster.refuses("--scorer numeric --answers answers.txt --limit 1", "expected 3 answers")


def test_unscored_prompts_and_truncated_answers_are_reported(cluster):
    write_set(a="It is $1,000.", b=None)
    cluster.truncated = True
    result = cluster.run("--scorer exact --json out.json")
    assert "1 of 2 prompts have no reference" in result.stdout
    assert "Raise --max-tokens" in result.stdout
    plain = read("out.json")["scores"]["variants"]["plain"]
    assert (plain["score"], plain["truncated"], plain["by_prompt"]) == (1, 1, [1, None])


def test_each_turn_is_scored_against_its_own_reference(cluster):
    Path("set.jsonl").write_text(json.dumps({"turns": ["b", "c"], "reference": ["2", "1"]}))
    cluster.run("--scorer exact --turns 2 --json out.json")
    assert read("out.json")["scores"]["variants"]["plain"]["score"] == 0.5


@pytest.mark.parametrize("wrapper", ["%s", '{"name": "count", "strict": true, "schema": %s}'])
def test_a_schema_scores_answers(cluster, wrapper):
    Path("schema.json").write_text(wrapper % '{"type": "integer", "minimum": 1}', "utf-16")
    cluster.run("--scorer json-schema --schema schema.json --json out.json")
    assert read("out.json")["scores"]["variants"]["plain"]["by_prompt"] == [0, 1, 0]


@pytest.mark.parametrize("failure", ["1 / 0", "exit(0)", "7", "None", "float('nan')"])
def test_a_failing_scorer_of_ones_own_keeps_the_results_and_cannot_pass(cluster, failure):
    Path("mine.py").write_text(f"from sys import exit\ndef score(a, r): return {failure} if a == 'odd' else 0.5")
    assert cluster.run("--scorer mine.py:score --json base.json").exit_code == 0
    cluster.replies["c"] = "odd"
    result = cluster.run(f"--scorer mine.py:score {GATE} --max-score-drop 1 --json base.json")
    assert (result.exit_code, "first on prompt 3" in result.stderr) == (1, True)
    record = read("base.failed-1.json")
    assert (record["gate"]["passed"], record["scores"]["variants"]["plain"]["by_prompt"]) == (False, [0.5, 0.5, 0])
    cluster.refuses("--scorer mine.py:score --baseline base.failed-1.json", "had scorer errors")


def test_an_ambiguous_reference_matters_only_to_a_scorer_and_can_be_settled(cluster):
    Path("set.jsonl").write_text('{"question": "b", "output": "5", "answer": "2"}')
    cluster.refuses("--scorer exact", "--answer-field")
    assert cluster.run("").exit_code == 0
    Path("gold.csv").write_text("id,gold\n1,2\n")
    for options in ("--answer-field answer", "--answers gold.csv --answer-field gold"):
        assert cluster.run(f"--scorer exact {options} --json out.json").exit_code == 0
        assert read("out.json")["scores"]["variants"]["plain"]["score"] == 1
