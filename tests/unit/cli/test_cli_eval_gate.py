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
ADDED_KEYS = ("prompts_digest", "interrupted", "tokens_per_second", "scores", "gate")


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
        assert cluster.run("--scorer numeric --json base.json").exit_code == 0
        yield cluster


def test_an_unchanged_cluster_passes_and_may_replace_the_baseline(cluster):
    assert read()["scores"]["variants"]["plain"]["by_prompt"] == [1, 1, 0]
    BASE.chmod(0o640)
    result = cluster.run(f"--scorer numeric {GATE} --json base.json")
    assert (result.exit_code, "Gate passed: 0 of 11 checks" in result.stdout) == (0, True), result.output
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
def test_lower_acceptance_fails_also_against_a_report_of_an_earlier_release(cluster, accepted):
    BASE.write_text(json.dumps({key: value for key, value in read().items() if key not in ADDED_KEYS}), "utf-16")
    result = cluster.run(f"--scorer numeric {GATE}")
    assert (result.exit_code, "has no scores" in result.stdout, "earlier release" in result.stdout) == (0, True, True)
    cluster.refuses(f"{GATE} --limit 2", "the prompts were 3 in set and are now 2 in set")
    cluster.accepted = accepted
    result = cluster.run(GATE)
    assert (result.exit_code, "ngram tau" in result.stderr) == (3, True)
    assert cluster.run(f"{GATE} --max-acceptance-drop 1").exit_code == 0


def test_speed_is_relative_to_plain_decoding_unless_throughput_is_asked_for(cluster):
    def report(speedup, rate, **changes):
        record = read() | {"tokens_per_second": {"plain": rate}} | changes
        record["drafters"]["ngram"]["all"]["cost"]["measured"] = speedup
        return Report.model_validate(record)

    def regressed(current, **tolerances):
        return [check.metric for check in compare(report(2, 100), current, Tolerances(**tolerances)).regressions]

    assert regressed(report(1.7, 10)) == []
    assert regressed(report(1.69, 100)) == ["speedup"]
    assert regressed(report(2, 79), throughput=0.2) == ["tokens_per_second"]
    assert not compare(report(2, 100), report(2, 100, interrupted=True), Tolerances()).passed


@pytest.mark.parametrize(("drafter", "passed"), [("ngram", False), ("continuation", True)])
def test_acceptance_is_not_checked_for_the_drafter_that_remembers_earlier_runs(cluster, drafter, passed):
    reports = []
    for accepted in (3, 1):
        cluster.accepted = accepted
        cluster.run("--json run.json")
        record = read(Path("run.json"))
        record["drafters"] = {drafter: next(iter(record["drafters"].values()))}
        reports.append(Report.model_validate(record))
    assert compare(*reports, Tolerances(speedup=1)).passed is passed


def test_a_failed_request_cannot_pass_or_touch_the_baseline(cluster):
    before = BASE.read_bytes()
    del cluster.replies["c"]  # the wrong answer, without which the score would rise
    assert cluster.run(f"--scorer numeric {GATE} --json base.json").exit_code == 1
    assert BASE.read_bytes() == before


def test_a_run_that_differs_from_the_baseline_is_refused_before_any_request(cluster):
    for option in ("--temperature 0.5", "--max-tokens 9", "--speculation auto", "--concurrency 2", "--turns 2"):
        cluster.refuses(f"--scorer numeric {GATE} {option}", f"{option.split()[0]} was")
    cluster.refuses(GATE, "--scorer was numeric and is now not set")
    write_set(a=1000, b=2, c=0)
    cluster.refuses(f"--scorer numeric {GATE}", "the references or the schema have changed")
    write_set(a=1000, b=2, d=3)
    cluster.refuses(f"--scorer numeric {GATE}", "the text or the order of the prompts has changed")


def test_a_missing_drafter_is_refused_unless_it_was_left_out_by_choice(cluster):
    record = read()
    record["drafters"]["gone\x1b"] = record["drafters"]["ngram"]
    BASE.write_text(json.dumps(record))
    cluster.refuses(f"--scorer numeric {GATE}", "this run lacks: gone\\x1b")
    result = cluster.run(f"--scorer numeric {GATE} --drafter ngram")
    assert (result.exit_code, "not compared: gone\\x1b, model" in result.stdout) == (0, True)


def test_a_damaged_or_wrong_baseline_is_refused_before_any_request(cluster):
    good = BASE.read_text()
    not_a_number = good.replace('"tau": 4.0', '"tau": NaN')
    changed = (json.dumps(read() | change) for change in ({"drafters": {}}, {"interrupted": True}, {"ask": 1}))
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
        assert read("out.json")["scores"]["variants"]["ngram"]["by_prompt"] == [0, 1]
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
