"""Routers with both frontends, a keys file and a routes file, in front of the scripted models `big` and `small`."""

import json
from contextlib import asynccontextmanager

from paceline.common.config.router import AuditConfig, RouterConfig
from paceline.common.types.capabilities import Capabilities
from paceline.router.tenants.auth import OPEN, load_keys

from tests.support.scripted_model import frontend
from tests.support.waiting import PATIENCE_S, PATIENT_ROUTER, until
from tests.unit.router.router_workers import ScriptedVerifier, VerifierScript

WITH_FALLBACK = {"model": "big", "fallbacks": ["small"]}


def write_routes(path, route, version="v1", **fields):
    staged = path.with_suffix(".new")
    staged.write_text(json.dumps({"version": version, "routes": {"assistant": route}, **fields}))
    staged.replace(path)


def key_of(tenant):
    return f"pk-{tenant}-12345678"


@asynccontextmanager
async def verifiers(big_capabilities=None, **small_script):
    big = ScriptedVerifier(VerifierScript(model_id="big", capabilities=big_capabilities or Capabilities()))
    small = ScriptedVerifier(VerifierScript(model_id="small", **small_script), "t-2")
    await big.start()
    await small.start()
    try:
        yield big, small
    finally:
        await big.kill()
        await small.kill()


@asynccontextmanager
async def router(folder, workers, route=None, tenants=None, spans=None, **settings):
    """Start a router that audits to ``folder / "audit"``. ``tenants`` has the keys file's fields of each tenant."""
    settings = {
        **PATIENT_ROUTER,
        "verifiers": [worker.address for worker in workers],
        "audit": AuditConfig(folder=str(folder / "audit"), on_write_error="block"),
        "budget_state_folder": str(folder / "budgets"),
        "routes_state_folder": str(folder / "routes-state"),
        "budget_timeout_s": PATIENCE_S,
        "reconnect_max_s": 0.2,
    } | settings
    if route is not None:
        write_routes(folder / "routes.yaml", route)
        settings["routes_file"] = str(folder / "routes.yaml")
    keys = OPEN
    if tenants is not None:
        entries = {key_of(tenant): {"tenant": tenant, **fields} for tenant, fields in tenants.items()}
        (folder / "keys.yaml").write_text(json.dumps(entries))
        aliases = settings.get("model_aliases", {})
        keys = load_keys(RouterConfig(api_keys_file=str(folder / "keys.yaml"), model_aliases=aliases))
    async with frontend(settings, keys=keys, spans=spans) as served:
        await until(lambda: len(models_up(served)) == len(workers))
        yield served


def models_up(served):
    return {model.model_id for model in served.router.models() if model.verifiers and not model.routes_to}


async def complete(served, tenant=None, baggage="", **fields):
    headers = {"baggage": baggage} | ({"authorization": f"Bearer {key_of(tenant)}"} if tenant else {})
    body = {"model": "assistant", "prompt": "abc", "max_tokens": 4} | fields
    return await served.http.post("/v1/completions", json=body, headers=headers)
