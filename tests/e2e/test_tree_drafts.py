"""Tree drafts in a running cluster."""

from itertools import count

import pytest
from paceline.telemetry import names
from paceline_client import AsyncClient, Speculation

from tests.e2e.hosting import logs_on_failure
from tests.e2e.responses import PROMPT, fixed_length_options
from tests.waiting import until

pytestmark = pytest.mark.e2e


@pytest.mark.parametrize("sampling", ["greedy", "sampled"])
async def test_accepted_leaves_change_no_token(sampling, lockstep_cluster, span_collector):
    trace_ids = (f"{number:032x}" for number in count(0x7EE000 + 0x1000 * len(sampling)))
    async with logs_on_failure(lockstep_cluster.log_tails), AsyncClient(lockstep_cluster.address) as client:
        plain = await client.generate(PROMPT, **fixed_length_options(sampling, Speculation("off"), 60))

        async def accepts_a_leaf():
            trace_id = next(trace_ids)
            options = fixed_length_options(sampling, Speculation("auto", 4, "model"), 60)
            response = await client.generate(PROMPT, traceparent=f"00-{trace_id}-{1:016x}-01", **options)
            assert response.text == plain.text

            def rounds():
                return [span.attributes for span in span_collector.trace(trace_id) if span.name == names.ROUND]

            await until(lambda: len(rounds()) == response.speculation.rounds, "the spans of all rounds")
            # Only after a leaf does a bonus token follow a rejected draft.
            return any(
                one[names.LEAVES]
                and one[names.COMMITTED_SOURCES][-1] == "bonus"
                and one[names.ACCEPTED] < one[names.VERIFIED]
                for one in rounds()
            )

        await until(accepts_a_leaf, "a round that accepts a leaf")
