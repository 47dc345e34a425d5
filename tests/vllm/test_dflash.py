"""A DFlash head keeps its own block length, while steps verify longer lookups."""

from contextlib import closing

import pytest
from paceline.common.types.messages import HEAD

from tests.engine_contract.harness import CONTEXT, Harness, params, random_prompt
from tests.vllm.async_suite import CREDIT, send_tree
from tests.vllm.head_kit import save_dflash
from tests.vllm.kit import K, load_here, verifier_config

pytestmark = pytest.mark.filterwarnings("ignore:`torch.jit.script_method` is deprecated")  # imported for vLLM's heads

LONG = 3 * K


def test_its_blocks_and_long_lookups_are_both_accepted(tmp_path):
    head = save_dflash(tmp_path)
    args = (*head.args, f"--max-model-len={CONTEXT}", "--block-size=32", f"--max-num-batched-tokens={8 * (1 + K)}")
    config = verifier_config(head.folder, *args, max_lookup_tokens=LONG)
    loaded = load_here(config)
    with closing(loaded.engine), closing(Harness(config, loaded, head.target)) as harness:
        (speculator,) = loaded.engine.core.model_executor.collective_rpc(lambda worker: worker.model_runner.speculator)
        assert loaded.engine.runs_ahead
        assert loaded.engine.core.vllm_config.scheduler_config.max_num_active_seqs == 8
        assert speculator.num_query_per_req == 1 + K
        [constant] = head.drafts([1, 0], 1)
        repeating = harness.open(random_prompt(1), params(max_tokens=3 * K + 4, logit_bias=((constant, 100.0),)))
        copying = harness.open(random_prompt(2), params(max_tokens=2 * LONG + 4))
        for session in (repeating, copying):
            harness.submit(session, credit=CREDIT, max_head_drafts=LONG)
        harness.step()
        send_tree(harness, copying, copying.true_drafts(2 * LONG), max_draft_tokens=LONG)
        for _ in range(LONG):
            harness.step()
        assert [session.tokens for session in (repeating, copying)] == [repeating.expected, copying.expected]
        assert [(verdict.drafter, verdict.accepted) for verdict in repeating.verdicts[1:]] == [(HEAD, K)] * 3
        assert copying.verdicts[2].accepted == LONG
