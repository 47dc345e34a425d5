"""Further names of a model, in requests, routes and the keys file."""

from tests.unit.router.routes.kit import complete, key_of, router, verifiers

ALIASES = {"large": "big", "tiny": "small", "assistant": "big", "/models/small": ""}


async def test_an_alias_stands_for_its_model_everywhere(tmp_path):
    tenants = {"any": {}, "cheap": {"models": ["tiny"]}, "poor": {"tokens_per_day": 20}}
    route = {"model": "absent", "fallbacks": ["tiny"]}
    async with verifiers() as workers, router(tmp_path, workers, route, tenants, model_aliases=ALIASES) as served:
        assert (await complete(served, "any", model="large", prompt=["a", "b"], n=2)).json()["model"] == "big"
        for name in ("small", "tiny", "assistant", "/models/small"):
            assert (await complete(served, "cheap", model=name)).json()["model"] == "small"
        assert (await complete(served, "cheap", model="large")).status_code == 404

        headers = {"x-api-key": key_of("cheap")}
        listed = await served.http.get("/v1/models", headers=headers)
        assert [card["id"] for card in listed.json()["data"]] == ["small", "assistant", "tiny"]
        assert (await served.http.post("/tokenize", json={"model": "tiny", "prompt": "a"}, headers=headers)).is_success

        statuses = [(await complete(served, "poor", model="large")).status_code for _ in range(21)]
        assert (statuses[0], statuses[-1]) == (200, 429)
        assert (await complete(served, "poor", model="big")).status_code == 429
