"""Across real processes, context features reach a hidden-state drafter, also after its worker is restarted."""

from pathlib import Path

import pytest
from paceline.local.cluster import ClusterSpec
from paceline_client import AsyncClient, Generation, Speculation

from tests.e2e.hosting import KILLABLE, PATIENT, hosted_cluster, logs_on_failure
from tests.unit.drafters.hidden_folder import DEMO, demo_drafter

pytestmark = [pytest.mark.e2e, pytest.mark.model]

PROMPT = "Riders in a line take turns at the front. " * 6
TOKENS = 40


async def generate(client: AsyncClient, speculation: Speculation) -> Generation:
    result = await client.generate(
        PROMPT, temperature=0.7, seed=3, max_tokens=TOKENS, ignore_eos=True, speculation=speculation
    )
    assert len(result.token_ids) == TOKENS
    return result


async def test_features_reach_the_drafter_before_and_after_a_restart(demo_model: str, tmp_path: Path) -> None:
    assert demo_model == DEMO.partition("@")[0]
    folder = demo_drafter(tmp_path / "tiny-dspark")
    settings = (*PATIENT, "draft.hidden.wait_ms=60000")  # wait for features even on a busy machine
    spec = ClusterSpec(model=DEMO, drafter_checkpoint=folder, threads=1, restart=KILLABLE, settings=settings)
    with hosted_cluster(spec) as hosted:
        async with logs_on_failure(hosted.log_tails), AsyncClient(hosted.address) as client:
            baseline = await generate(client, Speculation("off"))
            speculation = Speculation("fixed", max_draft_tokens=4, drafter="dspark")
            for kill in (True, False):
                result = await generate(client, speculation)
                assert result.token_ids == baseline.token_ids
                # The prefill round has no drafts, and a drafter with random weights is almost never accepted.
                assert result.speculation.drafted_tokens > 3 * (result.speculation.rounds - 3)
                if kill:
                    await hosted.kill("draft-0")
                    await hosted.until_healthy()
