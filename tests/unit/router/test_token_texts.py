"""The gRPC API gives each token its text, however the output is split into rounds and streams."""

import random
from dataclasses import replace

import grpc
import pytest
from paceline.common.types.messages import Verdict
from paceline.common.types.params import SamplingParams
from paceline.common.types.requests import SamplingRequest
from paceline.router.grpc.token_texts import TokenTexts
from paceline.text.output_processor import OutputProcessor
from paceline.v1 import generation_pb2, generation_pb2_grpc
from paceline_client import Message, Speculation

from tests.support.scripted_model import Script, scripted_cluster
from tests.unit.text.tokenizers_kit import KINDS

ASK = [Message("user", "Hello")]
DRAFTED = Speculation("fixed", 4, "model")


def processor(codec, params, prompt):
    return OutputProcessor(params, max_tokens=params.max_tokens, eos=(), detokenizer=codec.detokenizer(prompt))


@pytest.mark.parametrize("kind", KINDS)
def test_texts_equal_those_of_a_verifier_that_decodes_token_by_token(kind):
    codec = KINDS[kind].codec
    rng = random.Random(0)
    pieces = [codec.encode(text, special=False) for text in ("é", " 日本", "😀", " the")]

    def draw(count):
        return [token for _ in range(count) for token in rng.choice([*pieces, [rng.randrange(codec.vocab_size)]])]

    for _ in range(60):
        prompt, output = draw(2), draw(40)[:-1]
        options = {
            "skip_special_tokens": rng.random() < 0.5,
            "include_stop_str_in_output": rng.random() < 0.5,
            "stop": rng.choice([(), (" the end that never comes",)]),
            "stop_token_ids": rng.choice([(), (min(output, key=output.count),)]),
        }
        params = SamplingParams(max_tokens=len(output), **options)
        reference = processor(codec, replace(params, stop=()), prompt)
        expected = [reference.push(token) for token in output if reference.finish is None]

        verifier = processor(codec, params, prompt)
        draft_rate = rng.choice([0.05, 0.8])
        found = []
        while verifier.finish is None:
            if not found or rng.random() < 0.05:  # a new or resumed stream
                texts = TokenTexts(codec, SamplingRequest(**options), prompt, output[: len(found)])
            size = rng.randint(2, 5) if rng.random() < draft_rate else 1
            tokens = output[len(found) : len(found) + size]
            text, count = verifier.extend(tokens)
            found += texts.of_round(Verdict(tuple(tokens[:count]), (), 0, 0, text, verifier.finish)) or [text]
        assert found == expected


@pytest.mark.parametrize("speculation", [DRAFTED, Speculation("off")])
async def test_the_sdk_gets_each_tokens_text(speculation):
    options = {"messages": ASK, "speculation": speculation, "temperature": 0}
    async with scripted_cluster(Script("one ten two six")) as served:
        whole = await served.sdk.generate(**options)
        stopped = await served.sdk.generate(stop=["two"], **options)
    assert bool(whole.speculation.accepted_tokens) == (speculation is DRAFTED)
    assert [token.text for token in whole.tokens] == [*"one ten two six", ""]
    assert [token.text for token in stopped.tokens] == [*"one ten two"]
    assert stopped.text == "one ten "


async def test_a_stream_that_resumes_within_a_character_completes_it():
    *head, last = "日".encode()
    request = generation_pb2.GenerateRequest(
        resume={"prompt_token_ids": list(b"Hi"), "committed_token_ids": head, "session_id": "s", "lease_epoch": 1},
        sampling={"max_tokens": 3, "temperature": 0, "stop": ["never"], "grammar": {"regex": "日+"}},
    )
    async with scripted_cluster(Script()) as served, grpc.aio.insecure_channel(served.address) as channel:
        call = generation_pb2_grpc.GenerationServiceStub(channel).Generate(request)
        _, only_round, _ = [response async for response in call]
    assert only_round.tokens.token_ids == [last]
    assert only_round.tokens.token_texts == ["日"]
