"""Generators of hostile requests to the gRPC frontend and to the workers."""

import random
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message import Message
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection_pb2
from paceline.common.types.messages import PrefixDigest
from paceline.v1 import common_pb2 as common
from paceline.v1 import draft_pb2 as draft
from paceline.v1 import generation_pb2 as generation
from paceline.v1 import verifier_pb2 as verifier

from tests.acceptance.hostile import messages, values
from tests.acceptance.hostile.payloads import (
    AfterSend,
    Endpoint,
    GrpcCall,
    GrpcRequest,
    RawRequest,
    Request,
    WorkerInfo,
)

GENERATE = generation.DESCRIPTOR.services_by_name["GenerationService"].methods_by_name["Generate"]
_WORKER_SERVICES = {
    Endpoint.VERIFIER: verifier.DESCRIPTOR.services_by_name["VerifierService"],
    Endpoint.DRAFT: draft.DESCRIPTOR.services_by_name["DraftService"],
}


def _methods(module: Any) -> list[MethodDescriptor]:
    """Return the methods of a generated module's services, and of the health and reflection services.

    Drain is excluded: workers obey an authenticated caller, so none would be left to test.
    """
    modules = (module, health_pb2, reflection_pb2)
    services = [service for file in modules for service in file.DESCRIPTOR.services_by_name.values()]
    return [method for service in services for method in service.methods if method.name != "Drain"]


METHODS = {Endpoint.GRPC: _methods(generation), Endpoint.VERIFIER: _methods(verifier), Endpoint.DRAFT: _methods(draft)}

_UNKNOWN_METHODS = ("/", "/a/b", "/paceline.v1.GenerationService/", "/paceline.v1.DraftService/Open")
_METADATA_KEYS = ("authorization", "traceparent", "tracestate", "x-request-id", "a-bin")
_METADATA_VALUES = ("Bearer a", "Bearer", "", "a" * 5000, "1n", "~")


def make_call(method: MethodDescriptor, *requests: Message, **options: Any) -> GrpcCall:
    path = f"/{method.containing_service.full_name}/{method.name}"
    return GrpcCall(path, tuple(message.SerializeToString() for message in requests), **options)


def _generate_request(rng: random.Random) -> generation.GenerateRequest:
    """Generate a request with a short prompt and a few random sampling options."""
    request = generation.GenerateRequest(text=values.LOREM[: rng.randint(1, 60)])
    fields = messages.field_names(request.sampling)
    count = rng.choice((1, 2, 2, 3, 3, 4, 6)) if rng.randrange(30) else len(fields)
    messages.randomise_fields(rng, request.sampling, rng.sample(fields, count))
    request.sampling.max_tokens = max(values.max_tokens(rng), 0)
    return request


def random_options(rng: random.Random, unique_id: str, workers: WorkerInfo) -> Request:
    """Randomise the sampling options, and sometimes the request's other fields."""
    request = _generate_request(rng)
    if rng.randrange(5) == 0:
        others = [field for field in messages.field_names(request) if field != "sampling"]
        messages.randomise_fields(rng, request, rng.sample(others, rng.randint(1, 3)))
    return GrpcRequest(Endpoint.GRPC, (make_call(GENERATE, request),))


def huge_token_limit(rng: random.Random, unique_id: str, workers: WorkerInfo) -> Request:
    """Ask for more tokens than the context holds. A grammar ends the output early."""
    request = generation.GenerateRequest(text=values.LOREM[: rng.randint(1, 60)])
    request.sampling.max_tokens = min(values.huge_max_tokens(rng), 2**32 - 1)
    request.sampling.grammar.regex = "a"
    return GrpcRequest(Endpoint.GRPC, (make_call(GENERATE, request),))


def any_method(rng: random.Random, unique_id: str, workers: WorkerInfo) -> Request:
    """Call any method of any process, with random messages of its type that are sometimes mutated."""
    endpoint = rng.choice(list(METHODS))
    method = rng.choice(METHODS[endpoint])
    requests = [
        messages.random_message(rng, method.input_type)
        for _ in range(rng.randint(0, 3) if method.client_streaming else 1)
    ]
    # The health service's Watch never ends by itself.
    after_send = AfterSend.DISCONNECT_MID_RESPONSE if method.name == "Watch" else AfterSend.READ
    call = make_call(method, *requests, after_send=after_send)
    if rng.randrange(3) == 0:
        call = replace(call, messages=tuple(values.mutate(rng, message) for message in call.messages))
    return GrpcRequest(endpoint, (call,), authenticated=rng.randrange(5) > 0)


def unusual_call(rng: random.Random, unique_id: str, workers: WorkerInfo) -> Request:
    """Call an unknown method, send unusual metadata, set a tiny deadline, or disconnect early."""
    request = _generate_request(rng)
    match rng.randrange(4):
        case 0:
            call = GrpcCall(rng.choice(_UNKNOWN_METHODS), (b"",))
        case 1:
            keys = [rng.choice(_METADATA_KEYS) for _ in range(rng.randint(1, 40))]
            pairs = ((key, rng.choice(_METADATA_VALUES)) for key in keys)
            metadata = tuple((key, value.encode() if key.endswith("-bin") else value) for key, value in pairs)
            call = make_call(GENERATE, request, metadata=metadata)
        case 2:
            call = make_call(GENERATE, request, timeout_s=rng.choice((1e-6, 1e-3, 0.005, 0.02)))
        case _:
            request.sampling.max_tokens = 500
            request.sampling.ignore_eos = True
            after_send = rng.choice((AfterSend.DISCONNECT, AfterSend.DISCONNECT_MID_RESPONSE))
            call = make_call(GENERATE, request, after_send=after_send)
    return GrpcRequest(Endpoint.GRPC, (call,))


def malformed_http2(rng: random.Random, unique_id: str, workers: WorkerInfo) -> Request:
    """Send random HTTP/2 frames, or bytes that are not HTTP/2, to any gRPC port."""
    if rng.randrange(3) == 0:
        content = rng.choice((b"GET / HTTP/1.1\r\n\r\n", rng.randbytes(99), b"\0" * 999))
    else:
        content = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + _frame(4, 0, 0, b"")
        for _ in range(rng.choice((1, 2, 3, 200))):
            stream = rng.choice((0, 1, 1, 3, 2**31 - 1))
            content += _frame(rng.randrange(12), rng.randrange(256), stream, rng.randbytes(rng.randrange(40)))
    return RawRequest(rng.choice(list(METHODS)), (content,), AfterSend.HALF_CLOSE, well_formed=False)


def _frame(kind: int, flags: int, stream: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3, "big") + bytes([kind, flags]) + stream.to_bytes(4, "big") + payload


def worker_session(rng: random.Random, unique_id: str, workers: WorkerInfo) -> Request:
    """Open a session on a worker, run rounds and release it as a router would, with a few fields randomised."""
    endpoint = rng.choice(list(_WORKER_SERVICES))
    tokens = [rng.randrange(250) for _ in range(rng.randint(2, 12))]
    opening = common.SessionOpen(
        session_id=unique_id,
        lease_epoch=1,
        router_id=unique_id,
        tokens=tokens,
        prompt_len=len(tokens),
        sampling=_generate_request(rng).sampling,
        tenant="default",
        request_id=unique_id,
        drafter=rng.choice(("", *workers.drafters)) if endpoint is Endpoint.DRAFT else "",
    )
    fence = common.Fence(
        session_id=unique_id,
        incarnation=workers.incarnations.get(endpoint, ""),
        lease_epoch=1,
        base_len=len(tokens),
        prefix_digest=PrefixDigest(tokens).value,
    )
    rounds = [_round(rng, endpoint, unique_id, fence, round_id) for round_id in range(1, rng.randint(2, 4))]
    _randomise_a_few_fields(rng, [opening, *rounds])
    methods = _WORKER_SERVICES[endpoint].methods_by_name
    calls = [make_call(methods["Open"], opening), make_call(methods["Rounds"], *rounds, num_awaited=len(rounds))]
    if endpoint is Endpoint.DRAFT and rng.randrange(2):
        chunk = _features(rng, unique_id, workers, len(tokens))
        calls.insert(1, make_call(methods["Features"], chunk, num_awaited=1))
    release = common.ReleaseRequest(session_id=opening.session_id, lease_epoch=opening.lease_epoch)
    return GrpcRequest(endpoint, (*calls, make_call(methods["Release"], release)))


def _round(rng: random.Random, endpoint: Endpoint, unique_id: str, fence: common.Fence, round_id: int) -> Message:
    """Generate a batch with one round of one session."""
    fence.round_id = round_id
    if endpoint is Endpoint.DRAFT:
        return draft.DraftBatch(
            router_id=unique_id, tasks=[draft.DraftTask(fence=fence, max_draft_tokens=rng.randrange(9))]
        )
    drafted = [rng.randrange(250) for _ in range(rng.randrange(6))]
    one_hot = [common.SparseDistribution(ids=[token], probabilities=[1.0]) for token in drafted]
    task = verifier.VerifyTask(
        fence=fence,
        draft_tokens=drafted,
        drafter="a",
        proposer_model_id="a",
        distributions=one_hot if rng.randrange(2) else [],
    )
    return verifier.VerifyBatch(router_id=unique_id, tasks=[task])


def _features(rng: random.Random, unique_id: str, workers: WorkerInfo, count: int) -> Message:
    """Generate a chunk of context features that are random bytes, NaN or zero."""
    rows = rng.randint(1, count)
    size = 2 * rows * workers.feature_width
    chunk = draft.FeatureChunk(
        session_id=unique_id,
        lease_epoch=1,
        count=rows,
        dtype="bfloat16",
        data=rng.choice((rng.randbytes(size), b"\xff" * size, bytes(size))),
        incarnation=workers.incarnations.get(Endpoint.DRAFT, ""),
        projector=workers.projector,
    )
    _randomise_a_few_fields(rng, [chunk])
    return chunk


def _randomise_a_few_fields(rng: random.Random, requests: Sequence[Message]) -> None:
    """Randomise up to two fields, at any depth of any of the messages."""
    for _ in range(rng.choice((0, 0, 1, 1, 2))):
        message = rng.choice(list(_nested_messages(rng.choice(requests))))
        messages.randomise_fields(rng, message, [rng.choice(messages.field_names(message))])


def _nested_messages(message: Message) -> Iterator[Message]:
    """Yield a message and all messages nested in it."""
    yield message
    for field, value in message.ListFields():
        if field.message_type is not None and not field.message_type.GetOptions().map_entry:
            for child in value if field.is_repeated else [value]:
                yield from _nested_messages(child)
