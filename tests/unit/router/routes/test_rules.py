"""The routes file, its rules and its classifiers."""

import json
import random

import pytest
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.requests import Quota, Request, Toolbox, ToolResult
from paceline.router.routes.classifier import read_classifier
from paceline.router.routes.loading import load_routes, read_routes_config
from paceline.router.routes.schema import Route
from paceline.router.routes.selection import applicable_rules, select

from tests.support.waiting import PATIENCE_S, until
from tests.unit.cli.provenance.kit import run
from tests.unit.router.routes.kit import complete, router, verifiers, write_routes

RULES = [
    {"name": "tools", "tools": True, "model": "agent", "fallbacks": []},
    {"name": "free", "tenants": ["free"], "labels": ["chat"], "model": "small"},
    {"name": "long", "min_prompt_chars": 10, "max_prompt_chars": 20, "model": "long"},
]
CLASSIFIED = {"model": "big", "rules": [{"name": "easy", "classifier": "c", "predicts": "easy", "model": "small"}]}
CHAT = {"paceline.domain": "chat"}


@pytest.mark.parametrize(
    ("fields", "rule", "models"),
    [
        ({"text": "a"}, "", ("big", "small")),
        ({"tools": Toolbox("[{}]"), "tenant": "free", "baggage": CHAT}, "tools", ("agent",)),
        ({"tools": Toolbox("[]")}, "", ("big", "small")),
        ({"tenant": "free", "baggage": CHAT}, "free", ("small",)),
        ({"tenant": "free"}, "", ("big", "small")),
        ({"messages": (("user", ("abc", "de")), ("tool", ToolResult("fghij", "c")))}, "long", ("long", "small")),
        ({"tokens": (1,) * 5}, "long", ("long", "small")),
        ({"text": "a" * 21}, "", ("big", "small")),
        ({"text": "a" * 10, "quota": Quota(models=frozenset({"big"}))}, "", ("big",)),
        ({"quota": Quota(models=frozenset({"small"}))}, "", ("small",)),
        ({"quota": Quota(models=frozenset({"agent"}))}, "", ()),
    ],
)
def test_the_first_rule_that_matches_selects_the_model(fields, rule, models):
    route, request = Route(model="big", fallbacks=["small"], rules=RULES), Request(**fields)
    selection = select(route, applicable_rules(route, request, request.quota.permits), {}, request.quota.permits)
    assert (selection.rule, selection.models) == (rule, models)


@pytest.mark.parametrize(
    ("route", "fields", "message"),
    [
        ({"model": "big"}, {"version": ""}, "version"),
        ({"model": "big"}, {"format_version": 2}, "upgrade Paceline"),
        ({"model": "big"}, {"default": "other"}, "one of the routes"),
        ({"modle": "big"}, {}, "modle: expected a known field"),
        ({"model": "big", "first_token_timeout_s": 1}, {}, "requires `fallbacks`"),
        ({"model": "big", "rules": RULES[:1] * 2}, {}, "unique rule names"),
        ({}, {"routes": {"a": {"model": "b"}, "b": {"model": "big"}}}, "b is a route"),
        (CLASSIFIED, {}, "a name from `classifiers`"),
        (CLASSIFIED, {"classifiers": {"c": {"plugin": "absent"}}}, "installed entry point"),
        (CLASSIFIED, {"classifiers": {"c": {"weights_file": "routes.yaml"}}}, "paceline routes train"),
    ],
)
def test_an_invalid_file_is_refused_with_its_cause(tmp_path, route, fields, message):
    write_routes(tmp_path / "routes.yaml", route, **fields)
    with pytest.raises(InvalidRequest, match=message):
        load_routes(read_routes_config(str(tmp_path / "routes.yaml")))


def write_examples(path, easy, hard):
    rng = random.Random(0)
    filler = ["the", "a", "please", "now", "this", "for", "me", "again"]
    records = (
        {"prompt": " ".join(rng.sample([*rng.choices(filler, k=6), word], 7)), "category": label}
        for _ in range(40)
        for label, word in (("easy", easy), ("hard", hard))
    )
    path.write_text("\n".join(map(json.dumps, records)))


async def test_categories_ignore_case_and_must_not_be_blank(tmp_path):
    async def train(odd_one):
        rows = (f"question {n},{category}\n" for n, category in enumerate(["easy"] * 12 + [odd_one] * 6 + ["hard"] * 6))
        (tmp_path / "prompts.csv").write_text("prompt,category\n" + "".join(rows))
        return await run(f"routes train {tmp_path}/prompts.csv --output {tmp_path}/c.json")

    assert "classes: easy (18), hard (6)" in (await train("Easy")).stdout
    refused = await train("")
    assert (refused.exit_code, "line 14 of prompts has no category" in refused.stderr) == (2, True)


async def test_a_trained_classifier_routes_requests_and_is_reloaded_when_retrained(tmp_path):
    train = f"routes train {tmp_path}/prompts.jsonl --output {tmp_path}/c.json"
    write_examples(tmp_path / "prompts.jsonl", "greet", "prove")
    assert "held-out prompts: 100.0%" in (await run(train)).stdout
    assert "greet" not in (tmp_path / "c.json").read_text()
    assert sum(read_classifier(tmp_path / "c.json")("").values()) == pytest.approx(1)
    path = tmp_path / "routes.yaml"
    write_routes(path, CLASSIFIED, classifiers={"c": {"weights_file": "c.json", "timeout_s": PATIENCE_S}})
    async with verifiers() as workers, router(tmp_path, workers, routes_file=str(path)) as served:

        async def models():
            return [(await complete(served, prompt=f"please {verb} me")).json()["model"] for verb in ("greet", "prove")]

        assert await models() == ["small", "big"]
        version = served.router.stats()["routes"]["version"]
        assert (await run(f"routes check {path}")).stdout.startswith(version)
        write_examples(tmp_path / "prompts.jsonl", "prove", "greet")
        await run(train)
        await until(lambda: served.router.stats()["routes"]["version"] != version)
        assert await models() == ["big", "small"]


async def test_training_refuses_one_class_and_keeps_other_files(tmp_path):
    prompts = tmp_path / "prompts.txt"
    prompts.write_text("a\nb\n")
    for output, message in ((tmp_path / "c.json", "2 to 16 classes"), (prompts, "is an input")):
        result = await run(f"routes train {prompts} --output {output}")
        assert (result.exit_code, message in result.stderr) == (2, True)
    assert prompts.read_text() == "a\nb\n"


def keyword_classifier(keyword):
    return lambda text: {"easy": text.index(keyword) >= 0}  # raises ValueError without the keyword


async def test_a_plugin_routes_requests_and_its_failure_selects_the_default(tmp_path, monkeypatch):
    package = tmp_path / "plugin-1.dist-info"
    package.mkdir()
    (package / "METADATA").write_text("Name: plugin\nVersion: 1\n")
    (package / "entry_points.txt").write_text(f"[paceline.classifiers]\nkeyword = {__name__}:keyword_classifier\n")
    monkeypatch.syspath_prepend(tmp_path)
    source = {"plugin": "keyword", "options": {"keyword": "hi"}, "timeout_s": PATIENCE_S}
    write_routes(tmp_path / "routes.yaml", CLASSIFIED, classifiers={"c": source})
    async with verifiers() as workers, router(tmp_path, workers, routes_file=str(tmp_path / "routes.yaml")) as served:
        assert [(await complete(served, prompt=text)).json()["model"] for text in ("hi", "no")] == ["small", "big"]
