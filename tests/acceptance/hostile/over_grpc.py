"""Requests to everything that speaks gRPC: options, any message to any method, broken ones, sessions with workers as
routers have them, and HTTP/2 that isn't quite."""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection_pb2
from paceline.types.messages import PrefixDigest
from paceline.v1 import common_pb2 as common
from paceline.v1 import draft_pb2 as draft
from paceline.v1 import generation_pb2 as generation
from paceline.v1 import verifier_pb2 as verifier

from tests.acceptance.hostile import messages, values
from tests.acceptance.hostile.sent import Call, Calls, Door, Ending, Facts, Octets, Sent

GENERATE = generation.DESCRIPTOR.services_by_name["GenerationService"].methods_by_name["Generate"]
_WORKERS = {
    Door.VERIFIER: verifier.DESCRIPTOR.services_by_name["VerifierService"],
    Door.DRAFT: draft.DESCRIPTOR.services_by_name["DraftService"],
}


def _methods(module: Any) -> list[MethodDescriptor]:
    """Of the services in a generated module, and of those that every server has.

    Without Drain: members are obeyed, and there would be nobody left to test.
    """
    modules = (module, health_pb2, reflection_pb2)
    services = [each for file in modules for each in file.DESCRIPTOR.services_by_name.values()]
    return [method for each in services for method in each.methods if method.name != "Drain"]


METHODS = {Door.GRPC: _methods(generation), Door.VERIFIER: _methods(verifier), Door.DRAFT: _methods(draft)}
"""All that is served, by door."""

_UNKNOWN = ("/", "/a/b", "/paceline.v1.GenerationService/", "/paceline.v1.DraftService/Open")
_KEYS = ("authorization", "traceparent", "tracestate", "x-request-id", "a-bin")
_VALUES = ("Bearer a", "Bearer", "", "a" * 5000, "1n", "~")


def call(method: MethodDescriptor, *sent: Message, **more: Any) -> Call:
    """A call with these messages."""
    name = f"/{method.containing_service.full_name}/{method.name}"
    return Call(name, tuple(message.SerializeToString() for message in sent), **more)


def _asked(rng: random.Random) -> generation.GenerateRequest:
    """A short question with a few options."""
    out = generation.GenerateRequest(text=values.LOREM[: rng.randint(1, 60)])
    fields = messages.names(out.sampling)
    count = rng.choice((1, 2, 2, 3, 3, 4, 6)) if rng.randrange(30) else len(fields)
    messages.alter(rng, out.sampling, rng.sample(fields, count))
    out.sampling.max_tokens = values.length(rng) % 2**32
    return out


def options(rng: random.Random, name: str, facts: Facts) -> Sent:
    """Options over the whole range of their types, and now and then the request's other fields."""
    asked = _asked(rng)
    if rng.randrange(5) == 0:
        others = [field for field in messages.names(asked) if field != "sampling"]
        messages.alter(rng, asked, rng.sample(others, rng.randint(1, 3)))
    return Calls(Door.GRPC, (call(GENERATE, asked),))


def any_method(rng: random.Random, name: str, facts: Facts) -> Sent:
    """Any method of any process, with messages of its type or bytes that were some."""
    door = rng.choice(list(METHODS))
    method = rng.choice(METHODS[door])
    sent = [messages.of(rng, method.input_type) for _ in range(rng.randint(0, 3) if method.client_streaming else 1)]
    out = call(method, *sent, ending=Ending.LEAVE_LATER if method.name == "Watch" else Ending.READ)  # it never ends
    if rng.randrange(3) == 0:
        out = replace(out, sent=tuple(values.mutated(rng, message) for message in out.sent))
    return Calls(door, (out,), known=rng.randrange(5) > 0)


def odd_calls(rng: random.Random, name: str, facts: Facts) -> Sent:
    """Methods that aren't there, odd metadata, tiny deadlines, clients that hang up."""
    asked = _asked(rng)
    match rng.randrange(4):
        case 0:
            out = Call(rng.choice(_UNKNOWN), (b"",))
        case 1:
            keys = [rng.choice(_KEYS) for _ in range(rng.randint(1, 40))]
            pairs = ((key, rng.choice(_VALUES)) for key in keys)
            odd = tuple((key, value.encode() if key.endswith("-bin") else value) for key, value in pairs)
            out = call(GENERATE, asked, metadata=odd)
        case 2:
            out = call(GENERATE, asked, timeout_s=rng.choice((1e-6, 1e-3, 0.005, 0.02)))
        case _:
            asked.sampling.max_tokens, asked.sampling.ignore_eos = 500, True
            out = call(GENERATE, asked, ending=rng.choice((Ending.LEAVE, Ending.LEAVE_LATER)))
    return Calls(Door.GRPC, (out,))


def frames(rng: random.Random, name: str, facts: Facts) -> Sent:
    """HTTP/2 that isn't quite, or something else, at any gRPC door."""
    if rng.randrange(3) == 0:
        content = rng.choice((b"GET / HTTP/1.1\r\n\r\n", rng.randbytes(99), b"\0" * 999))
    else:
        content = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + _frame(4, 0, 0, b"")
        for _ in range(rng.choice((1, 2, 3, 200))):
            stream = rng.choice((0, 1, 1, 3, 2**31 - 1))
            content += _frame(rng.randrange(12), rng.randrange(256), stream, rng.randbytes(rng.randrange(40)))
    return Octets(rng.choice(list(METHODS)), (content,), Ending.HALF_CLOSE, whole=False)


def _frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3, "big") + bytes([kind, flags]) + stream.to_bytes(4, "big") + payload


def session(rng: random.Random, name: str, facts: Facts) -> Sent:
    """A session opened with a worker, asked for rounds and released, with some fields of all this altered."""
    door = rng.choice(list(_WORKERS))
    tokens = [rng.randrange(250) for _ in range(rng.randint(2, 12))]
    opening = common.SessionOpen(
        session_id=name,
        lease_epoch=1,
        router_id=name,
        tokens=tokens,
        prompt_len=len(tokens),
        sampling=_asked(rng).sampling,
        tenant="default",
        request_id=name,
        drafter=rng.choice(("", *facts.drafters)) if door is Door.DRAFT else "",
    )
    fence = common.Fence(
        session_id=name,
        incarnation=facts.incarnations.get(door, ""),
        lease_epoch=1,
        base_len=len(tokens),
        prefix_digest=PrefixDigest(tokens).value,
    )
    rounds = [_round(rng, door, name, fence, number) for number in range(1, rng.randint(2, 4))]
    _alter_some(rng, [opening, *rounds])
    methods = _WORKERS[door].methods_by_name
    calls = [call(methods["Open"], opening), call(methods["Rounds"], *rounds, answers=len(rounds))]
    if door is Door.DRAFT and rng.randrange(2):
        chunk = _features(rng, name, facts, len(tokens))
        calls.insert(1, call(methods["Features"], chunk, answers=1))
    released = common.ReleaseRequest(session_id=opening.session_id, lease_epoch=opening.lease_epoch)
    return Calls(door, (*calls, call(methods["Release"], released)))


def _round(rng: random.Random, door: Door, name: str, fence: common.Fence, number: int) -> Message:
    """One session's, as a message."""
    fence.round_id = number
    if door is Door.DRAFT:
        return draft.DraftBatch(router_id=name, tasks=[draft.DraftTask(fence=fence, max_draft_tokens=rng.randrange(9))])
    drafted = [rng.randrange(250) for _ in range(rng.randrange(6))]
    certain = [common.SparseDistribution(ids=[token], probabilities=[1.0]) for token in drafted]
    task = verifier.VerifyTask(
        fence=fence,
        draft_tokens=drafted,
        drafter="a",
        proposer_model_id="a",
        distributions=certain if rng.randrange(2) else [],
    )
    return verifier.VerifyBatch(router_id=name, tasks=[task])


def _features(rng: random.Random, name: str, facts: Facts, count: int) -> Message:
    """Rows of noise, of NaN or of zeros."""
    rows = rng.randint(1, count)
    size = 2 * rows * facts.feature_width
    chunk = draft.FeatureChunk(
        session_id=name,
        lease_epoch=1,
        count=rows,
        dtype="bfloat16",
        data=rng.choice((rng.randbytes(size), b"\xff" * size, bytes(size))),
        incarnation=facts.incarnations.get(Door.DRAFT, ""),
        projector=facts.projector,
    )
    _alter_some(rng, [chunk])
    return chunk


def _alter_some(rng: random.Random, sent: Sequence[Message]) -> None:
    """Draw a few fields anew, anywhere in some of the messages."""
    for _ in range(rng.choice((0, 0, 1, 1, 2))):
        message = rng.choice(list(_within(rng.choice(sent))))
        messages.alter(rng, message, [rng.choice(messages.names(message))])


def _within(message: Message) -> Iterator[Message]:
    """A message and all that are in it."""
    yield message
    for field, value in message.ListFields():
        if field.message_type is not None and not field.message_type.GetOptions().map_entry:
            for inner in value if field.is_repeated else [value]:
                yield from _within(inner)
