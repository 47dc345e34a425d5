"""The request mix. Each request is a function of the seed, its index and the worker info, so it can be replayed."""

import random

from paceline.v1 import common_pb2 as common
from paceline.v1 import generation_pb2 as generation

from tests.acceptance.hostile import grpc_requests, http_requests, values
from tests.acceptance.hostile.payloads import Endpoint, GrpcRequest, Request, RequestGenerator, WorkerInfo

GENERATORS: dict[RequestGenerator, float] = {
    http_requests.random_options: 23.5,
    grpc_requests.random_options: 21.5,
    grpc_requests.worker_session: 10,
    grpc_requests.any_method: 9,
    http_requests.malformed_json: 8,
    http_requests.wrong_types: 7,
    http_requests.nested_corruption: 6,
    http_requests.unusual_headers: 4,
    grpc_requests.unusual_call: 3,
    http_requests.early_disconnect: 3,
    http_requests.get_request: 2,
    grpc_requests.malformed_http2: 1.5,
    http_requests.huge_token_limit: 0.5,
    grpc_requests.huge_token_limit: 0.5,
    http_requests.slow_client: 0.3,
    http_requests.huge_body: 0.2,
}
"""Every kind of hostile request, with its share in percent."""
_TYPICAL_OPTIONS = {
    "temperature": 0.8,
    "top_p": 0.9,
    "top_k": 40,
    "logprobs": 3,
    "repetition_penalty": 1.1,
    "frequency_penalty": 0.2,
}


def choose_generator(seed: int, index: int) -> tuple[RequestGenerator, random.Random]:
    """Return the generator of a request, and the random source to call it with."""
    rng = random.Random(f"{seed} {index}")
    (generator,) = rng.choices(list(GENERATORS), weights=list(GENERATORS.values()))
    return generator, rng


def hostile_request(seed: int, index: int, workers: WorkerInfo) -> Request:
    generator, rng = choose_generator(seed, index)
    return generator(rng, f"hostile-{seed}-{index}", workers)


def valid_request(seed: int, index: int) -> Request:
    """Return a request for the control phase: a short prompt, as few tokens as a hostile one, and typical options."""
    rng = random.Random(f"{seed} valid {index}")
    text = values.LOREM[rng.randrange(40) :][: rng.randint(8, 36)]
    options = {name: value for name, value in _TYPICAL_OPTIONS.items() if rng.randrange(2)}
    options |= {"max_tokens": rng.randint(1, 4), "seed": index}
    if rng.randrange(2):
        return http_requests.post(http_requests.COMPLETIONS, {"prompt": text, **options})
    message = generation.GenerateRequest(text=text, sampling=common.SamplingOptions(**options))
    return GrpcRequest(Endpoint.GRPC, (grpc_requests.make_call(grpc_requests.GENERATE, message),))
