"""A head behind a real router, with a draft worker and two verifiers."""

import json
from itertools import pairwise

import pytest
from paceline.common.types.messages import HEAD, PREDICTION
from paceline.engine.loader.identity import fingerprint
from paceline.local.cluster import ClusterSpec
from paceline_client import AsyncClient, Speculation, TokenSource

from tests.e2e.hosting import KILLABLE, PATIENT, hosted_cluster, logs_on_failure
from tests.e2e.programs import paceline
from tests.e2e.responses import only_request_placement
from tests.e2e.test_metrics import scrape, sum_samples
from tests.engine_contract.harness import params, random_prompt
from tests.support.waiting import until
from tests.vllm.cpu_settings import CPU_ARGS
from tests.vllm.head_kit import save_eagle3, save_mtp
from tests.vllm.kit import reference_tokens

PROMPT = random_prompt(1)
HOT = {"temperature": 5.0, "seed": 3}  # the head is then rarely right
RULE = {"name": "poor", "domain": "hot", "signal": "acceptance", "limit": 0.9, "window": 10, "action": "off"}


@pytest.fixture(scope="module", params=[save_mtp, save_eagle3], ids=["mtp", "eagle3"])
def head(request, tmp_path_factory):
    return request.param(tmp_path_factory.mktemp("head"))


@pytest.fixture(scope="module")
def hosted(head):
    root = head.folder.parent
    (root / "rules.yaml").write_text(json.dumps({"version": "1", "rules": [RULE | {"reprobe_s": 3600}]}))
    spec = ClusterSpec(
        model=str(head.folder),
        verifiers=2,
        engine="vllm",
        engine_args=(*CPU_ARGS, *(() if head.checkpoint == head.folder else (*head.args, "--spec-tokens=3"))),
        draft_model="auto",
        restart=KILLABLE,
        settings=(*PATIENT, f"router.audit.folder={root}/audit", f"router.guardrails_file={root}/rules.yaml"),
    )
    with hosted_cluster(spec) as cluster:
        yield cluster


@pytest.fixture
async def client(hosted):
    await hosted.until_healthy()
    await hosted.until_idle()
    async with logs_on_failure(hosted.log_tails), AsyncClient(hosted.address) as client:
        yield client


async def stream(client, head, sampling, *, fault=None, **options):
    """Return the chunks, after checking tokens, acceptance and proposers. ``fault`` is awaited after the second."""
    chunks, expected = [], reference_tokens(head.target, PROMPT, sampling)
    options |= {name: getattr(sampling, name) for name in ("temperature", "seed", "max_tokens", "ignore_eos")}
    async with client.stream(PROMPT, logit_bias=dict(sampling.logit_bias), **options) as response:
        async for chunk in response:
            chunks.append(chunk)
            if fault is not None and len(chunks) == 2:
                await fault()
    assert [token.id for chunk in chunks for token in chunk.tokens] == expected
    for chunk in chunks:
        proposers = [token.proposer_model_id for token in chunk.tokens if token.source is TokenSource.ACCEPTED]
        assert proposers == [head.model_id if chunk.drafter == HEAD else chunk.drafter] * chunk.accepted
        if chunk.drafter == HEAD:
            text, rest = [*PROMPT, *expected[: chunk.index]], expected[chunk.index :]
            assert chunk.accepted == head.num_accepted(text, rest, chunk.verified)
    return chunks


async def test_the_head_drafts_by_default_and_appears_in_metrics_and_the_audit_log(hosted, client, head):
    assert HEAD in (await client.models())[0].drafters
    chunks = [chunk for chunk in await stream(client, head, params(), request_id="first") if chunk.drafter == HEAD]
    assert any(chunk.accepted for chunk in chunks)

    async def recorded():
        counted = sum_samples(await scrape(hosted.http.removeprefix("http://")))[f"paceline_draft_tokens_total {HEAD}"]
        shown = await paceline("audit", "first", "--folder", str(head.folder.parent / "audit"), "--json")
        return counted == sum(chunk.verified for chunk in chunks) and fingerprint(head.checkpoint) in shown.out

    await until(recorded, "the head's drafts in the metrics and the audit log")


async def test_a_request_can_turn_the_head_off(client, head):
    chunks = await stream(client, head, params(max_tokens=4), speculation=Speculation("off"))
    assert not any(chunk.drafted for chunk in chunks)


async def test_a_prediction_takes_the_heads_place(client, head):
    sampling = params(max_tokens=40, logit_bias=tuple((token, 100.0) for token in range(97, 123)), **HOT)
    prediction = bytes(reference_tokens(head.target, PROMPT, sampling)[:30]).decode()
    chunks = await stream(client, head, sampling, prediction=prediction)
    assert sum(chunk.accepted for chunk in chunks if chunk.drafter == PREDICTION) > 5
    assert HEAD in {chunk.drafter for chunk in chunks}


async def test_a_guardrail_turns_a_poor_head_off_in_mid_response(client, head):
    chunks = await stream(
        client,
        head,
        params(max_tokens=24, **HOT),
        speculation=Speculation("fixed", 2, HEAD),
        baggage={"paceline.domain": "hot"},
    )
    assert (chunks[1].verified, chunks[-3].verified) == (2, 0)


async def test_the_head_of_another_verifier_takes_over_from_a_killed_one(hosted, client, head):
    async def fault():
        await hosted.kill((await only_request_placement(hosted)).verifier)

    chunks = await stream(client, head, params(max_tokens=48), fault=fault)
    assert (await hosted.status())["stats"]["rounds"]["verifiers_lost"] == 1
    resumed = next(after for before, after in pairwise(chunks) if after.round_id > before.round_id + 1).index
    assert any(chunk.accepted for chunk in chunks if chunk.index >= resumed and chunk.drafter == HEAD)
