"""``paceline advise`` on fake models. Step times come from a GPU report, so no result depends on this machine."""

import json
from dataclasses import replace

import pytest
import yaml
from paceline.engine.fake.tokenizer import fake_tokenizer_files
from paceline.engine.loader.footprint import Footprint
from paceline.evaluation.advisor.__main__ import main
from paceline.evaluation.advisor.gpu_costs import GpuReport, estimate_step_times
from paceline.evaluation.advisor.inputs import prepare_job
from paceline.evaluation.advisor.options import command
from paceline.evaluation.advisor.progress import RunProgress
from paceline.evaluation.advisor.run import advise
from paceline.evaluation.advisor.store import open_store
from paceline.local.gpu.cards import CARDS

from tests.unit.router.routes.kit import complete, router, verifiers

TARGET, DRAFT = "fake:order=6", "fake:order=6,quality=0.9"
CHEAP_ROWS, COSTLY_ROWS = ((1, 0.03), (256, 0.04)), ((1, 0.03), (256, 7.68))


@pytest.fixture(autouse=True)
def workspace(tmp_path, monkeypatch):
    monkeypatch.setenv("PACELINE_HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    records = [{"prompt": f"question {n}", "category": ("chat", "<b>code\x1b[2J")[n % 2]} for n in range(8)]
    (tmp_path / "prompts.jsonl").write_text("".join(json.dumps(record) + "\n" for record in records))
    write_report(tmp_path)


def write_report(folder, target_steps=CHEAP_ROWS, draft_s=0.002, model=TARGET):
    costs = GpuReport(
        device="X", model=model, draft_model=DRAFT, target_steps=target_steps, draft_steps=((1, draft_s),)
    )
    (folder / "gpu.txt").write_text(f"GPU: X\n{costs.line}\nbar: met\n")


ARGUMENTS = ["prompts.jsonl", "--model", TARGET, "--gpu-report", "gpu.txt", "--max-tokens", "24", "--streams", "1"]


def run(tmp_path, *arguments, base=ARGUMENTS):
    assert main([*base, "--json", "advice.json", *arguments]) == 0
    return json.loads((tmp_path / "advice.json").read_text())


def test_it_recommends_a_good_draft_model_in_every_format(tmp_path, capsys):
    advice = run(tmp_path, "--streams", "4", "--hourly-price", "3.6", "--html", "advice.html", "--emit", "paceline")
    output = capsys.readouterr()
    assert yaml.safe_load(output.out)["draft"]["engine"]["model"] == DRAFT
    assert advice["recommendation"]["commands"][0] in output.err
    assert "\x1b" not in output.err
    assert "<b>code" not in (tmp_path / "advice.html").read_text()
    assert [item["candidate"]["method"] for item in advice["candidates"]] == ["ngram", "model"]
    assert [item["candidate"]["name"] for item in advice["skipped"]] == ["self"]
    for plain, load in zip(advice["plain"], advice["candidates"][1]["loads"], strict=True):
        rate = load["capacity"]["tokens_per_second"]
        assert rate / plain["tokens_per_second"] == pytest.approx(load["gain"]["value"])
        assert load["capacity"]["cost_per_million_tokens"] == pytest.approx(1000 / rate)
        assert 1.5 < load["gain"]["low"] < load["gain"]["value"] < load["gain"]["high"]
        assert (len(load["gain_by_kind"]), len(load["gain_by_k"])) == (2, 8)


@pytest.mark.parametrize(("steps", "trains"), [(CHEAP_ROWS, True), (COSTLY_ROWS, False)])
def test_a_slow_draft_model_is_not_recommended(tmp_path, steps, trains):
    write_report(tmp_path, steps, draft_s=0.04)
    recommendation = run(tmp_path)["recommendation"]
    assert (recommendation["action"], recommendation["candidate"]) == ("do not speculate", None)
    assert bool(recommendation["training"]) == trains


def test_rare_kinds_count_by_their_share_of_the_traffic(tmp_path):
    def predict(records):
        (tmp_path / "prompts.jsonl").write_text("".join(json.dumps(record) + "\n" for record in records))
        (load,) = run(tmp_path, "--limit", "8")["candidates"][1]["loads"]
        return load["gain"]["value"], load["gain_by_k"]["3"]["value"], load["capacity"]["tokens_per_second"], load

    write_report(tmp_path, ((1, 0.03), (16, 0.03), (256, 0.5)))
    common = [{"prompt": "question", "category": "common"}] * 2000
    rare = [{"prompt": f"{n} long" * 100, "category": f"rare {n}"} for n in range(4)]  # mostly prefill
    *mixed, load = predict(common + rare)
    *alone, _ = predict(common)
    assert load["gain_by_kind"]["rare 0"]["value"] < 0.6 * alone[0]
    assert mixed == pytest.approx(alone, rel=0.15)


def test_a_system_that_lacks_the_method_says_so(capsys):
    assert main([*ARGUMENTS, "--emit", "tgi"]) == 1
    output = capsys.readouterr()
    assert "NOT SUPPORTED" in output.out
    assert "tgi lacks what is recommended" in output.err


def test_an_interrupted_run_resumes_with_the_same_result(tmp_path):
    def attempt(path, stop_at=None):
        lines = []

        def show(description, done, total):
            if (description, done) == stop_at:
                raise KeyboardInterrupt

        progress = RunProgress(lines.append, show)
        with open_store(path, lines.append) as store:
            return replace(advise(prepare_job(command.run(ARGUMENTS), progress), store, progress), seconds={}), lines

    with pytest.raises(KeyboardInterrupt):
        attempt(tmp_path / "store", (f"scoring {DRAFT}", 3))
    resumed, lines = attempt(tmp_path / "store")
    assert "generating 0 answers (8 reused from an earlier run)" in lines
    assert f"scoring {DRAFT} (3 reused from an earlier run)" in lines
    assert resumed == attempt(None)[0]


@pytest.mark.parametrize("change", [("--temperature", "0.5"), ("--max-tokens", "9"), ("--no-resume",)])
def test_answers_are_not_reused_for_other_options(tmp_path, capsys, change):
    run(tmp_path, "--no-suggest")
    run(tmp_path, "--no-suggest", *change)
    assert "reused" not in capsys.readouterr().err


def test_steps_are_timed_on_this_machine_by_default(tmp_path):
    advice = run(
        tmp_path, "--draft-model", DRAFT, base=["prompts.jsonl", "--model", TARGET, "--max-tokens", "4", "--no-confirm"]
    )
    assert advice["costs"]["description"].startswith("measured on this machine")
    assert [capacity["streams"] for capacity in advice["plain"]] == [1, 8, 32]
    assert len(advice["candidates"]) == 2


def test_the_recommendation_is_run_on_a_cluster_by_default(tmp_path, capsys):
    advice = run(tmp_path, "--no-suggest", base=["prompts.jsonl", "--model", TARGET, "--max-tokens", "8"])
    (measured,) = advice["confirmation"]["candidates"]
    assert (measured["candidate"]["name"], measured["turns"], advice["recommendation"]["is_measured"]) == (
        "ngram",
        8,
        True,
    )
    assert f"ran at {measured['gain']['value']:.2f} times" in advice["recommendation"]["reason"]
    assert "Measured gain at 1 stream" in capsys.readouterr().out


async def test_audited_answers_need_no_target_and_respect_the_content_policy(tmp_path):
    tenants = {"acme": {}, "private": {}}
    async with (
        verifiers() as workers,
        router(tmp_path, workers, None, tenants, tenant_content={"private": "hashes"}) as served,
    ):
        for tenant, model, length in (
            ("acme", "big", 6),
            ("acme", "big", 8),
            ("acme", "small", 4),
            ("private", "big", 4),
        ):
            assert (
                await complete(served, tenant, model=model, max_tokens=length, presence_penalty=1)
            ).status_code == 200
    model = tmp_path / "big"
    model.mkdir()
    (model / "model.safetensors").write_text("cannot be loaded")
    (model / "config.json").write_text("{}")
    for name, content in fake_tokenizer_files().items():
        (model / name).write_bytes(content)
    write_report(tmp_path, model="big")
    base = ["--audit", "audit", "--model", "big", "--gpu-report", "gpu.txt", "--no-suggest"]
    advice = run(tmp_path, base=base)
    assert [(kind["num_prompts"], kind["mean_output_tokens"]) for kind in advice["kinds"]] == [(2, 7)]
    assert advice["notes"] == [
        "some audited requests have a grammar, penalties or biases; drafters are scored without them",
        "audited requests left out: answered by small (1); the content policy is hashes, which keeps no token ids (1)",
    ]
    assert main([*base, "--tenant", "private"]) == 2


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--audit log", "either PROMPTS or --audit"),
        ("--tenant acme", "require --audit"),
        ("--gpu l4", "either --gpu or --gpu-report"),
        ("--weights int8", "CPUs only"),
        ("--hourly-price nan", "--hourly-price"),
        ("--temperature nan", "temperature"),
        ("--streams 0", "--streams"),
        ("--json prompts.jsonl", "is an input"),
        ("--html nowhere/a.html", "--html"),
        ("--json a --html ./a", "another output"),
        ("--gpu-report prompts.jsonl", "make gpu"),
        ("--device banana", "--device: expected cpu"),
        ("--device cuda:99", "--device: expected cpu"),
        ("--model fake", "a run of fake"),
        ("--draft-model self", "the only drafter that the GPU report times"),
        ("--drafter-checkpoint nowhere", "--drafter-checkpoint"),
    ],
)
def test_bad_input_is_refused_before_a_model_loads(capsys, arguments, message):
    try:
        code = main([*ARGUMENTS, *arguments.split()])
    except SystemExit as error:
        code = error.code
    errors = capsys.readouterr().err
    assert (code, message in errors, "loading" in errors) == (2, True, False), errors


def test_a_draft_step_without_cuda_graphs_is_slower_than_a_large_targets():
    card = CARDS["h100-sxm"]
    small, large = Footprint(12 * 10**8, 0, 0, layers=28), Footprint(16 * 10**9, 0, 0, layers=36)
    graphs_s, eager_s = (estimate_step_times(card, small, 0, eager=eager).seconds(1) for eager in (False, True))
    assert graphs_s < estimate_step_times(card, large, 0).seconds(1) < eager_s


@pytest.mark.parametrize("steps", [((1, 0.02), (1, 0.03)), ((1, 0.03), (2, 0.001)), ((1, 20), (64, 30))])
def test_an_implausible_gpu_report_is_refused(tmp_path, capsys, steps):
    write_report(tmp_path, steps)
    assert main(ARGUMENTS) == 2
    assert "gpu.txt: expected" in capsys.readouterr().err


def test_a_failed_output_does_not_cost_the_other(tmp_path, capsys):
    assert main([*ARGUMENTS, "--no-suggest", "--json", "/dev/full", "--html", "advice.html"]) == 1
    assert "cannot write /dev/full" in capsys.readouterr().err
    assert (tmp_path / "advice.html").stat().st_size


def test_a_useless_drafter_and_a_very_fast_target_are_pointed_out(tmp_path):
    write_report(tmp_path, ((1, 0.001), (256, 0.002)), model="fake:seed=5")
    notes = " ".join(run(tmp_path, "--model", "fake:seed=5", "--max-tokens", "64", "--temperature", "0")["notes"])
    assert "almost never accepted" in notes
    assert "the trip through the router" in notes
