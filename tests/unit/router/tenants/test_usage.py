"""``paceline usage`` reports what clients were told."""

import csv
import io
import json
import shutil
from collections import Counter
from contextlib import aclosing
from pathlib import Path
from urllib.parse import quote

import pytest
from paceline.common.types.requests import Resume
from paceline.router.audit.chain import list_log_files, read_log_lines
from paceline.router.audit.reading import read_responses

from tests.unit.cli.provenance.kit import run
from tests.unit.router.router_kit import PROMPT, ask, collect, completed, tokens_of
from tests.unit.router.routes.kit import WITH_FALLBACK, complete, router, verifiers

RELEASED_LOG = Path(__file__).parents[3] / "compat/formats/82cfeeb/audit"
PRICES = "currency: EUR\nmodels:\n  big: {input: 0.1, output: 0.7}\n  org/model-1.7B: {input: 1, output: 1}\n"


async def usage(folder, options=""):
    result = await run(f"usage --folder {folder} --json {options}")
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


async def test_totals_equal_the_sum_of_what_clients_were_told(tmp_path):
    told = Counter()
    requests = [{}, {"n": 3}, {"prompt": ["a", "bcd"], "n": 2}, {"echo": True, "max_tokens": 0}, {"max_tokens": -5}]
    tenants, policies = {"acme": {}, "private": {}}, {"private": "hashes"}
    async with (
        verifiers() as (big, small),
        router(tmp_path, (big, small), WITH_FALLBACK, tenants, tenant_content=policies) as served,
    ):
        for overloaded in (False, True):
            big.script.overloaded = overloaded
            for tenant, fields in ((tenant, fields) for tenant in tenants for fields in requests):
                body = (await complete(served, tenant, **fields)).json()
                if "usage" in body:
                    told[tenant, body["model"], "input_tokens"] += body["usage"]["prompt_tokens"]
                    told[tenant, body["model"], "output_tokens"] += body["usage"]["completion_tokens"]
    report = await usage(tmp_path / "audit")
    names = ("input_tokens", "output_tokens")
    assert {(row["tenant"], row["model"], name): row[name] for row in report["rows"] for name in names} == told
    assert (len(report["rows"]), report["total"]["interrupted_responses"]) == (4, 0)
    assert (await usage(tmp_path / "audit", "--tenant acme --by route"))["rows"][0]["responses"] == 2 * 9
    assert (await usage(tmp_path / "audit", "--until 2020-01-01"))["rows"] == []


async def test_a_resumed_response_counts_once_and_an_abandoned_one_apart(tmp_path):
    async with verifiers() as workers, router(tmp_path, workers) as first, router(tmp_path, workers) as second:
        for _ in range(2):
            async with aclosing(first.router.generate(ask(50, model="big"))) as stream:
                started, *rounds = [await anext(stream) for _ in range(6)]
        received = tokens_of(rounds[:3])  # two tokens were lost with the connection
        resume = Resume(PROMPT, received, started.seed, started.numerics_class, 1, started.session_id)
        told = completed(await collect(second.router, ask(50, model="big", tokens=None, resume=resume)))
    (tmp_path / "prices.yaml").write_text(PRICES)
    report = await usage(tmp_path / "audit", f"--prices {tmp_path}/prices.yaml")
    assert {name: value for name, value in report["total"].items() if value} == {
        "responses": 1,
        "input_tokens": told.prompt_tokens,
        "output_tokens": told.completion_tokens,
        "interrupted_responses": 1,
        "interrupted_input_tokens": 3,
        "interrupted_output_tokens": 5,
        "cost": pytest.approx((6 * 0.1 + 55 * 0.7) / 1e6),
    }


async def test_labels_stay_text_and_an_unpriced_model_has_no_cost(tmp_path):
    (tmp_path / "prices.yaml").write_text(PRICES)
    async with verifiers() as workers, router(tmp_path, workers) as served:
        labels = quote("=1+1;@x"), quote("\x1b[2J\n-v")
        await complete(served, model="small", baggage="paceline.domain={},paceline.prompt_version={}".format(*labels))
    command = f"usage --folder {tmp_path}/audit --by query-type,prompt_version --prices {tmp_path}/prices.yaml"
    result = await run(f"{command} --csv")
    (row,) = csv.DictReader(io.StringIO(result.stdout))
    assert (row["query_type"], row["prompt_version"], row["cost"]) == ("'=1+1;'@x", r"\x1b[2J\n-v", "")
    assert "no price for small" in result.stderr
    table = (await run(command)).stdout
    assert (r"\x1b[2J" in table, "unknown" in table, "cost (EUR)" in table) == (True, True, True)


async def test_an_edited_count_fails_the_report(tmp_path):
    async with verifiers() as workers, router(tmp_path, workers) as served:
        await complete(served, model="big")
    ((name, path),) = list_log_files(tmp_path / "audit").items()
    content = b"".join(read_log_lines(path))
    assert b'"delivered_tokens":4' in content
    path.unlink()
    path.with_name(path.name.removesuffix(".zst")).write_bytes(content.replace(b'_tokens":4', b'_tokens":1'))
    result = await run(f"usage --folder {tmp_path}/audit")
    assert (result.exit_code, name in result.stderr) == (1, True)


async def test_a_released_log_is_counted_from_its_rounds(tmp_path):
    folder = shutil.copytree(RELEASED_LOG, tmp_path / "audit")
    responses = read_responses(folder, lambda _: True)
    expected = sum(len(record["sources"]) for response in responses for record, _ in response.rounds)
    total = (await usage(folder))["total"]
    assert total["output_tokens"] + total["interrupted_output_tokens"] == expected > 0
