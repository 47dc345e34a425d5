"""Rejection mode and relaxed acceptance through both frontends, on a real router, draft worker and verifier."""

from paceline_client import Generation, Speculation

from bench.lib.small_cluster import small_cluster

TARGET, DRAFT = "fake:seed=7,eos=0", "fake:seed=7,eos=0,quality=0.6"
PROMPT = [72, 101, 108, 108, 111]
DRAFTING = Speculation(mode="fixed", max_draft_tokens=4, drafter="model")
OFF = Speculation(mode="off")
MAX_ATTEMPTS = 12  # per frontend
BODY = {"prompt": PROMPT, "max_tokens": 48, "seed": 5, "speculation": {"mode": "fixed", "max_draft_tokens": 4}}


async def test_rejection_mode_accepts_drafts_and_is_reproducible() -> None:
    """In rejection mode the output depends on the drafts, so it repeats only if they arrive in the same rounds.

    A draft worker may open the session some rounds after the verifier, depending on timing, so the test retries.
    """
    over_grpc: list[Generation] = []
    over_http: list[str] = []
    async with small_cluster(TARGET, DRAFT) as (http, client):
        while len(over_http) < MAX_ATTEMPTS and not _repeated([generation.text for generation in over_grpc], over_http):
            result = await client.generate(
                PROMPT, seed=5, max_tokens=48, verification_mode="rejection", speculation=DRAFTING
            )
            over_grpc.append(result)
            response = await http.post("/v1/completions", json={**BODY, "verification_mode": "rejection"})
            assert response.status_code == 200, response.text
            over_http.append(response.json()["choices"][0]["text"])
        plain = await client.generate(PROMPT, seed=5, max_tokens=48, verification_mode="rejection", speculation=OFF)
        agreement = await client.generate(PROMPT, seed=5, max_tokens=48, speculation=DRAFTING)
    assert _repeated([generation.text for generation in over_grpc], over_http), (over_grpc, over_http)
    for generation in over_grpc:
        assert 0 < generation.speculation.accepted_tokens < generation.speculation.verified_tokens
        assert not generation.lossy
    assert plain.token_ids == agreement.token_ids  # without drafts, the target's own samples


def _repeated(over_grpc: list[str], over_http: list[str]) -> bool:
    """Return whether both frontends produced the same text and one did so twice, which rules out chance."""
    common = set(over_grpc) & set(over_http)
    return any(over_grpc.count(text) + over_http.count(text) > 2 for text in common)


async def test_relaxed_acceptance_is_reported_as_lossy() -> None:
    async with small_cluster(TARGET, DRAFT) as (http, client):
        strict = await client.generate(PROMPT, seed=5, max_tokens=48, speculation=DRAFTING)
        relaxed = await client.generate(PROMPT, seed=5, max_tokens=48, speculation=DRAFTING, relaxed_acceptance=0.05)
        unchanged = await client.generate(PROMPT, seed=5, max_tokens=48, speculation=OFF, relaxed_acceptance=0.05)
        response = await http.post("/v1/completions", json={**BODY, "relaxed_acceptance": 0.05})
    assert (strict.lossy, relaxed.lossy, unchanged.lossy) == (False, True, False)
    assert unchanged.token_ids == strict.token_ids != relaxed.token_ids
    assert response.json()["paceline"]["lossy"] is True
    num_accepted = {
        name: generation.speculation.accepted_tokens for name, generation in (("strict", strict), ("relaxed", relaxed))
    }
    assert num_accepted["relaxed"] > num_accepted["strict"]


async def test_relaxed_acceptance_is_refused_in_rejection_mode() -> None:
    async with small_cluster(TARGET, DRAFT) as (http, _):
        response = await http.post(
            "/v1/completions", json={**BODY, "verification_mode": "rejection", "relaxed_acceptance": 0.5}
        )
    assert response.status_code == 400
    assert "relaxed_acceptance" in response.text
