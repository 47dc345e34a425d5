"""What a verifier and its engine's process send each other arrives unchanged."""

import socket
import threading

import pytest
from paceline.common.types import wire
from paceline.common.types.images import ImageSpan
from paceline.common.types.messages import Proposer, TokenLogprobs
from paceline.common.types.params import Grammar, GrammarKind, SamplingParams
from paceline.engine.interface import Scores
from paceline.engine.round_engine import (
    BatchResult,
    BatchUpdate,
    ChosenDrafts,
    Grant,
    NewRequest,
    OutputDetails,
    StepFeatures,
)
from paceline.engine.sampling.sampler import NO_TOKEN
from paceline.speculation.draft_buffer import rows_by_lease
from paceline.verifier.delegating.process.channel import Channel, decode, encode_frame

from tests.support.tree_updates import trees_of
from tests.unit.verifier.verifier_kit import opening, paths, tree

EVERY_OPTION = SamplingParams(
    temperature=1,
    top_k=2**31,
    top_p=0.1,
    seed=2**64 - 1,
    stop=("é\0",),
    stop_token_ids=(3,),
    logit_bias=((1, -100.0),),
    min_tokens=2,
    bad_words=((1, 2),),
    logprobs=0,
    prompt_logprobs=3,
    grammar=Grammar(GrammarKind.JSON_SCHEMA, "{}"),
)


def relayed(message):
    frame = encode_frame(message)
    return decode(bytes(frame[8:]), type(message))


def test_an_update_keeps_every_option_and_a_tree_from_the_wire():
    batch = wire.to_verify_batch("r1", [trees_of([tree(opening(), paths((1, 2), (1, 3)))])])
    [trees] = wire.read_trees(batch, pytest.fail)
    [rows] = rows_by_lease(trees).values()
    request = NewRequest(
        7, [1, 2], 1, EVERY_OPTION, 2, "tenant", "scope", 4, has_fixed_k=True, images=[ImageSpan(b"d", 0, 1)]
    )
    update = BatchUpdate([5], [request], [Grant(7, 9, 3, 2, (4, 2**32 - 1), [0.1, 1.0])], [(7, rows)])
    assert relayed(update) == update


def test_a_result_keeps_infinite_logprobs_features_and_a_dead_end():
    scores = Scores((TokenLogprobs(-float("inf"), 9),), (TokenLogprobs(-0.1, 1, (4,), (-0.1,)),))
    details = OutputDetails(3, 0, scores, StepFeatures(2, {"projector": memoryview(b"abc")}))
    chosen = ChosenDrafts((4,), b"\xff", 3, Proposer("ngram", "lookup"))
    result = BatchResult([1, 2], [(4, 5), (NO_TOKEN,)], [1, 0], [0, 0], {1: chosen}, {2: 8}, {1: details}, {3: "error"})
    assert relayed(result) == result


def test_a_frame_may_exceed_the_sockets_buffer_and_a_cut_one_is_an_error():
    ours, theirs = socket.socketpair()
    data = bytes(range(256)) * 20_000

    def send():
        with theirs:
            Channel(theirs).send(data)
            theirs.sendall(encode_frame("a message")[:-1])

    threading.Thread(target=send).start()
    with ours:
        assert Channel(ours).receive(bytes) == data
        with pytest.raises(ConnectionError):
            Channel(ours).receive(str)
