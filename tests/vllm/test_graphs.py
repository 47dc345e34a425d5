"""The batches that vLLM's scheduler forms for the verifier get full CUDA graphs, at any number of requests."""

import random
from concurrent.futures import Future
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest
from paceline.common.config.verifier import LOOKUP_TOKENS, TargetEngineConfig, VerifierConfig, VllmConfig
from paceline.common.types.draft_tree import DraftTree, Paths
from paceline.common.types.messages import Proposal
from paceline.engine.loader.resolver import LocalModel
from paceline.speculation.step_shape import StepPrices, StepProfile
from paceline.verifier.delegating.verifier import DelegatingVerifier
from paceline.verifier.sessions import VerifierLimits
from paceline.vllm_adapter import arguments, loading
from paceline.vllm_adapter.widths import captured_widths
from vllm.v1.outputs import ModelRunnerOutput

from tests.support.tree_updates import TreeUpdate, trees_of
from tests.unit.verifier.round_engine_kit import run_step, send_update
from tests.unit.verifier.verifier_kit import Words, opening, task
from tests.vllm.cpu_settings import CPU_ARGS
from tests.vllm.graphs import gets_full_graph, h100_dispatcher
from tests.vllm.kit import save_tiny

pytestmark = pytest.mark.quick

TOKEN = 1
H100_CURVE = ((1, 0.0065), (64, 0.0105), (320, 0.0135))  # an estimate for an 8B model


class FixedPrices(StepPrices):
    def observe(self, shape, head_depth, seconds):
        """The stand-in's step times are this machine's, and must not decide the widths."""


class RecordingExecutor:
    """Stands in for a model that always samples TOKEN, which the interpreter would take hours to run."""

    def __init__(self):
        self.decodes = []

    def execute_model(self, schedule, non_block):
        rows, drafts = schedule.num_scheduled_tokens, schedule.scheduled_spec_decode_tokens
        if rows and not schedule.scheduled_new_reqs:
            self.decodes.append(list(rows.values()))
        sampled = [[TOKEN] * (count if name in drafts and name in drafts.placed else 1) for name, count in rows.items()]
        self._output = Future()
        self._output.set_result(ModelRunnerOutput(req_ids=list(rows), sampled_token_ids=sampled))
        return self._output

    def sample_tokens(self, masks, non_block):
        return self._output


def verifier_config(*args):
    return VerifierConfig(engine=TargetEngineConfig(name="vllm", vllm=VllmConfig(args=args)))


def batch_sizes(*args):
    built = arguments.with_widths(arguments.build(verifier_config(*args), Path()), LOOKUP_TOKENS)
    return built.compilation_config.decode_cudagraph_capture_request_sizes


@pytest.fixture(scope="module")
def dispatcher(engine):
    return h100_dispatcher(engine.core.vllm_config, batch_sizes())


@pytest.fixture(scope="module")
def engine(tmp_path_factory):
    save_tiny(folder := tmp_path_factory.mktemp("tiny"))
    config = verifier_config(*CPU_ARGS, "--max-num-seqs=256", "--block-size=32")
    with closing(loading.start(config, LocalModel(folder, "tiny"))) as engine:
        engine.prices = FixedPrices(StepProfile(H100_CURVE))
        executor = engine.core.model_executor
        yield engine
        engine.core.model_executor = executor


def record(engine, num_requests, credit, draft_share):
    rng = random.Random(num_requests)
    executor = engine.core.model_executor = RecordingExecutor()
    limits = VerifierLimits(max_draft_tokens=engine.max_draft_tokens)
    verifier = DelegatingVerifier(
        engine.info, limits=limits, incarnation="inc-1", detokenizer=Words, cost_curve=H100_CURVE
    )
    sources = [opening(str(index), max_tokens=200) for index in range(num_requests)]
    for round_id in range(1, 9):
        for source in sources:
            verifier.open(source, 0)
            length = rng.randint(1, 16) * (rng.random() < draft_share)
            proposal = Proposal((TOKEN,) * length, confidence=(rng.random(),) * length)
            sent = task(source, verifier.tokens(source.session_id)[source.prompt_len :], round_id=round_id)
            if credit > 1 and round_id > 1:
                tree = DraftTree(sent.fence.base_len, (Paths.of(proposal),))
                verifier.receive_trees("r1", trees_of([TreeUpdate(source.session_id, 1, round_id, tree)]), 0)
            else:
                verifier.submit("r1", replace(sent, proposal=proposal, trimmable=True, credit=credit), 0)
        send_update(verifier, engine)
        verifier.complete(replace(engine.step(), duration_s=0.0), 0)
    assert verifier.drop_router("r1") == num_requests
    run_step(verifier, engine)
    return executor.decodes


@pytest.mark.parametrize("credit", [1, 64])
@pytest.mark.parametrize("draft_share", [0, 0.3, 1])
def test_every_decode_and_verify_batch_gets_a_full_graph(engine, dispatcher, credit, draft_share):
    engine.widths.captured = captured_widths(dispatcher)
    assert engine.widths.captured == {0: 257, 1: 256, 3: 128, 5: 85, 7: 64, 15: 32, 31: 16}
    for num_requests in (1, 2, 16, 17, 64, 65, 128, 129, 256):
        batches = record(engine, num_requests, credit, draft_share)
        assert max(map(len, batches)) == num_requests
        assert all(gets_full_graph(dispatcher, rows) for rows in batches)
        if draft_share in (0, 1):
            assert any(rows[0] > 1 for rows in batches) == draft_share


def test_ragged_batches_would_not(engine, dispatcher):
    engine.widths.captured = {}
    assert not any(gets_full_graph(dispatcher, rows) for rows in record(engine, 16, 1, 1))


def test_few_graphs_are_captured_unless_the_user_sizes_them(engine, dispatcher):
    default = h100_dispatcher(engine.core.vllm_config)
    ours, vllms = (len(set().union(*one._decode_descs.values())) for one in (dispatcher, default))
    assert ours == 79 < vllms / 4
    assert batch_sizes("--max-cudagraph-capture-size=64") is None
    assert batch_sizes('--compilation-config={"decode_cudagraph_capture_request_sizes":[3]}') == [3]
