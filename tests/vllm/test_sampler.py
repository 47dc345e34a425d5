"""The logits processor samples Paceline's tokens inside vLLM, without synchronising with the host."""

import math
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from paceline.common.types.params import SamplingParams
from paceline.engine.fake.tokenizer import IM_END, VOCAB_SIZE
from paceline.engine.loader.resolver import resolve
from paceline.engine.round_engine import BatchUpdate, Grant, NewRequest
from paceline.engine.sampling.sampler import NO_TOKEN, Row, sample
from paceline.vllm_adapter import loading
from paceline.vllm_adapter.logits_processor import AgreementProcessor
from paceline.vllm_adapter.step_inputs import OPTIONS_KEY, RowMask, SamplerOptions
from vllm import sampling_params
from vllm.v1.worker.gpu.sample.logits_processor.interface import LogitsContext, LogitsProcRequestState

from tests.support.host_syncs import host_syncs
from tests.support.operators import OperatorLog
from tests.unit.verifier.round_engine_kit import finished
from tests.unit.verifier.test_verifier_grammars import REGEX
from tests.vllm.kit import K, reference_tokens, save_tiny, verifier_config

V = 5003
NUM_SLOTS = 8
PROMPT_LENS = np.arange(10, 10 + NUM_SLOTS, dtype=np.int32)
ODD_TOKENS = RowMask((), np.packbits(np.arange(V) % 2 == 1, bitorder="little"))
LOW_TOKENS_FORBIDDEN = RowMask(tuple(range(4000)), None)
# (slot, rows, parameters, masks), in batch order. A request without parameters has no options.
REQUESTS = [
    (5, 5, SamplingParams(0.8, top_k=30, seed=2**64 - 1), [ODD_TOKENS, LOW_TOKENS_FORBIDDEN]),
    (0, 3, None, []),
    (7, 1, SamplingParams(1.5, top_p=0.9, min_p=0.01, seed=1), []),
    (2, 2, SamplingParams(0.0), [LOW_TOKENS_FORBIDDEN, RowMask(tuple(range(2000)), ODD_TOKENS.allowed_bits)]),
    (3, 4, SamplingParams(1.0, seed=2), []),
]
OUTPUT_LEN = 6


def add(processor, slot, params):
    extra_args = params and {
        OPTIONS_KEY: SamplerOptions(params.temperature, params.top_k, params.top_p, params.min_p, params.seed, slot)
    }
    return processor.add_request(slot, sampling_params.SamplingParams(temperature=0.0, extra_args=extra_args))


def add_warm_up_requests(processor):
    for slot in range(NUM_SLOTS):
        processor.add_request(slot, sampling_params.SamplingParams.for_sampler_warmup())


def make_context(requests):
    slots = np.array([slot for slot, *_ in requests], dtype=np.int32)
    rows = torch.tensor([(slot, offset) for slot, count, *_ in requests for offset in range(count)])
    pos = torch.from_numpy(PROMPT_LENS)[rows[:, 0]] + OUTPUT_LEN - 1 + rows[:, 1]
    return LogitsContext(rows[:, 0], torch.from_numpy(slots), slots, rows[:, 1], torch.zeros_like(pos), pos, slots)


def begin_step(processor, *, masked=True):
    batch = SimpleNamespace(
        req_ids=[str(slot) for slot, *_ in REQUESTS],
        idx_mapping_np=make_context(REQUESTS).idx_mapping_np,
        cu_num_logits_np=np.cumsum([0, *(count for _, count, *_ in REQUESTS)], dtype=np.int32),
    )
    processor.begin_step(batch, {str(slot): masks for slot, _, _, masks in REQUESTS if masks and masked})


def native_tokens(logits, requests):
    rows, masked = [], logits.clone()
    for slot, count, params, masks in requests:
        for row, mask in enumerate(masks, len(rows)):
            masked[row, [token for token in range(V) if not mask.allows(token)]] = -math.inf
        rows += [Row(params or SamplingParams(0.0), OUTPUT_LEN + offset, slot) for offset in range(count)]
    return sample(masked, rows).tolist()


@pytest.fixture
def processor():
    prompt_len = SimpleNamespace(np=PROMPT_LENS)
    states = LogitsProcRequestState(torch.device("cpu"), NUM_SLOTS, V, None, prompt_len, None, None)
    parallel_config = SimpleNamespace(tensor_parallel_size=1)
    config = SimpleNamespace(num_speculative_tokens=K, parallel_config=parallel_config, additional_config={})
    processor = AgreementProcessor(config, states)
    add_warm_up_requests(processor)
    for slot, _, params, _ in REQUESTS:
        add(processor, slot, SamplingParams(50.0, top_k=2))  # the slot's previous request
        assert add(processor, slot, params) == (params is not None)
    return processor


@pytest.fixture
def logits():
    return 2 * torch.randn(15, V, generator=torch.Generator().manual_seed(0))


def test_a_step_with_masks_and_every_filter_has_no_host_synchronisation(processor, logits):
    expected, context = native_tokens(logits, REQUESTS), make_context(REQUESTS)
    begin_step(processor)
    with host_syncs() as syncs:
        processed = processor.apply(logits, context)
    assert syncs == []
    assert processed.argmax(1).tolist() == expected


def test_a_batch_may_arrive_in_chunks_of_requests(processor, logits):
    expected = native_tokens(logits, REQUESTS)
    begin_step(processor)
    chunks = zip(logits.split([8, 1, 2, 4]), (REQUESTS[:2], REQUESTS[2:3], REQUESTS[3:4], REQUESTS[4:]), strict=True)
    processed = [processor.apply(chunk, make_context(requests)) for chunk, requests in chunks]
    assert torch.cat(processed).argmax(1).tolist() == expected


def test_a_dummy_batch_needs_no_begin_step(processor, logits):
    requests = [(slot, 1, params, []) for slot, _, params, _ in REQUESTS]
    expected = native_tokens(logits[:5], requests)
    assert processor.apply(logits[:5], make_context(requests)).argmax(1).tolist() == expected


def test_vllms_warm_up_sorts_every_verified_row_and_keeps_its_logits(processor, logits):
    add_warm_up_requests(processor)
    begin_step(processor, masked=False)
    with OperatorLog() as operators:
        processed = processor.apply(logits.clone(), make_context(REQUESTS))
    assert operators.shapes("sort") == [logits.shape]
    assert torch.equal(processed, logits)


class MultiplesOfThree:
    """A grammar that reaches a dead end after ``length`` tokens."""

    def __init__(self, length=math.inf):
        self.remaining = length

    def allowed(self, following):
        return (torch.arange(VOCAB_SIZE) % 3 == 0) & (len(following) < self.remaining)

    def commit(self, tokens):
        self.remaining -= len(tokens)


def test_an_engine_gives_the_reference_tokens_and_accepts_them_as_drafts(tmp_path):
    model = save_tiny(tmp_path)
    base = SamplingParams(max_tokens=2 * K + 3, ignore_eos=True)
    cases = [
        (replace(base, seed=2**63 + 5), None),
        (replace(base, temperature=0.0), None),
        (replace(base, temperature=1.3, top_p=0.8, seed=1, repetition_penalty=1.3), None),
        (replace(base, top_k=9, min_p=0.1, seed=2, bad_words=tuple((token,) for token in range(60))), None),
        (replace(base, seed=3, min_tokens=4, logit_bias=((IM_END, 3.0),), ignore_eos=False), math.inf),
        (replace(base, temperature=0.0, min_tokens=1), math.inf),
        (replace(base, temperature=0.0, min_tokens=1), 3),
        (replace(base, top_p=0.9, seed=4, min_tokens=1), 3),
    ]
    sessions = []
    for index, (params, length) in enumerate(cases):
        prompt = list(range(index, 2 * index + 4))
        grammar, reference_grammar = (length and MultiplesOfThree(length) for _ in range(2))
        limited = replace(params, max_tokens=4) if length == 3 else params
        expected = reference_tokens(model, prompt, limited, choice=index, grammar=reference_grammar)
        sampling = replace(params, grammar=REGEX, ignore_eos=False) if length else params
        request = NewRequest(index, prompt, len(prompt), sampling, choice=index)
        sessions.append(SimpleNamespace(request=request, grammar=grammar, expected=expected, output=[]))
    assert [session.expected[-1] == NO_TOKEN for session in sessions] == [False] * 6 + [True] * 2

    def compile_grammar(request):
        return finished(sessions[request.request_id].grammar)

    engine = loading.start(verifier_config(tmp_path), resolve(str(tmp_path)), compile_grammar=compile_grammar)
    try:
        engine.update(BatchUpdate(added=[session.request for session in sessions]))
        for step in range(1, 4):  # the prefill, then two rounds in which all K drafts must be accepted
            for index, session in enumerate(sessions):
                drafts = tuple(max(token, 0) for token in session.expected[len(session.output) :][:K])
                position = session.request.prompt_len + len(session.output)
                engine.update(BatchUpdate(grants=[Grant(index, step, position=position, drafts=drafts)]))
            result = engine.step()
            for index, tokens in zip(result.request_ids, result.tokens, strict=True):
                sessions[index].output += tokens
    finally:
        engine.close()
    assert [session.output for session in sessions] == [session.expected for session in sessions]
