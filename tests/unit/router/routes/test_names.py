"""Which models and aliases a tenant is shown, and which the commands select."""

import asyncio
import json
from contextlib import asynccontextmanager

import pytest
from click.testing import CliRunner
from paceline.cli.main import paceline
from paceline.common.types.capabilities import Capabilities

from tests.support.waiting import until
from tests.unit.cli.provenance.kit import run
from tests.unit.router.router_workers import ScriptedDraft
from tests.unit.router.routes.kit import WITH_FALLBACK, complete, key_of, router, verifiers, write_routes

ROUTES = {
    "assistant": WITH_FALLBACK,
    "premium": {"model": "big"},
    "partners": {"model": "big", "rules": [{"name": "deal", "tenants": ["partner"], "model": "small"}]},
}
TENANTS = {"any": {}, "cheap": {"models": ["small"]}, "partner": {"models": ["small"]}, "none": {"models": []}}


@asynccontextmanager
async def routed(folder, routes, drafts=(), **fields):
    path = folder / "routes.yaml"
    write_routes(path, None, routes=routes, **fields)
    async with (
        verifiers(Capabilities(), capabilities=Capabilities(), numerics_class="class-s") as workers,
        router(folder, workers, None, TENANTS, routes_file=str(path), drafts=drafts) as served,
    ):
        yield served


async def test_an_unknown_model_is_answered_with_exactly_the_names_that_the_tenant_can_use(tmp_path):
    usable = {
        "any": {"big", "small", *ROUTES},
        "cheap": {"small", "assistant"},
        "partner": {"small", "assistant", "partners"},
        "none": set(),
    }
    async with routed(tmp_path, ROUTES) as served:
        for tenant, names in usable.items():
            headers = {"x-api-key": key_of(tenant)}
            tokenized = await served.http.post("/tokenize", json={"model": "typo", "prompt": "a"}, headers=headers)
            for refusal in (await complete(served, tenant, model="typo"), tokenized):
                assert refusal.status_code == 404
                assert {name for name in usable["any"] if name in refusal.text} == names
            assert {
                card["id"] for card in (await served.http.get("/v1/models", headers=headers)).json()["data"]
            } == names
            assert {name for name in usable["any"] if (await complete(served, tenant, model=name)).is_success} == names


async def test_an_alias_is_described_by_a_model_that_the_tenant_may_use(tmp_path):
    async with routed(tmp_path, ROUTES) as served:
        listed = await served.http.get("/v1/models", headers={"x-api-key": key_of("cheap")})
        small, alias = (card["paceline"] for card in listed.json()["data"])
        assert alias == small | {"routes_to": ["small"]}


@pytest.mark.parametrize(
    ("default", "arguments", "reported", "answering"),
    [
        ("premium", f"--api-key {key_of('any')}", "premium", "big"),
        ("small", f"--api-key {key_of('any')}", "small", "small"),  # a route with the name of its model
        ("small", f"--api-key {key_of('any')} --model assistant", "assistant", "big"),
        ("assistant", f"--api-key {key_of('cheap')}", "assistant", "small"),
        ("", f"--api-key {key_of('cheap')}", "small", "small"),  # one model, beside its alias
    ],
)
async def test_commands_select_the_model_as_the_router_does(tmp_path, default, arguments, reported, answering):
    (tmp_path / "prompts.txt").write_text("a\n")
    draft = ScriptedDraft()
    routes = ROUTES | {"small": {"model": "small"}}
    try:
        async with routed(tmp_path, routes, drafts=[await draft.start()], default=default) as served:
            await until(lambda: all(model.drafts for model in served.router.models()))
            options = f"--address {served.address} --max-tokens 2 {arguments}"
            evaluated = await run(f"eval {tmp_path}/prompts.txt {options}")
            assert evaluated.stdout.startswith(f"{reported}, 1 prompts"), evaluated.output
            assert json.loads((await run(f"generate a --json {options}")).stdout)["model"] == answering
            chatted = await asyncio.to_thread(CliRunner().invoke, paceline, f"chat {options}", input="a\n")
            assert (f"model {answering}" in chatted.stderr, "Error" in chatted.stderr) == (bool(default), False)
    finally:
        await draft.kill()
