"""``bench hostile`` generates reproducible requests that cover every field, and detects the product's real errors."""

import logging
import os
import random
from contextlib import closing
from unittest.mock import AsyncMock

import pytest
from google.protobuf import descriptor_pool
from paceline.common.runtime.http.errors import dump, error_body
from paceline.common.runtime.programs import command
from paceline.common.runtime.rate_limited_log import RateLimitedLogger
from paceline.common.runtime.rpc import calls
from paceline.common.types.errors import InvalidRequest, Unavailable
from paceline.common.types.messages import StepReport, VerifyResult
from paceline.router import __main__ as router_main
from paceline.v1 import common_pb2 as common
from pydantic import BaseModel, ConfigDict, FiniteFloat

from tests.acceptance.hostile import bodies, grpc_requests, messages
from tests.acceptance.hostile.__main__ import QUICK_REQUESTS
from tests.acceptance.hostile.cluster import HealthMonitor
from tests.acceptance.hostile.mix import GENERATORS, choose_generator, hostile_request, valid_request
from tests.acceptance.hostile.payloads import Endpoint, GrpcRequest, RawRequest, RequestGenerator, WorkerInfo
from tests.acceptance.hostile.sender import classify_response
from tests.unit.router.rounds.test_transcripts import Router

NO_WORKERS = WorkerInfo()


def test_the_seed_and_the_index_determine_a_request() -> None:
    first = [hostile_request(1, index, NO_WORKERS) for index in range(200)]
    assert [hostile_request(1, index, NO_WORKERS) for index in range(200)] == first
    assert [hostile_request(2, index, NO_WORKERS) for index in range(200)] != first
    assert valid_request(1, 5) == valid_request(1, 5)


def test_a_quick_run_has_every_kind_of_request() -> None:
    assert {choose_generator(0, index)[0] for index in range(QUICK_REQUESTS)} == set(GENERATORS)


@pytest.mark.parametrize("generate", GENERATORS, ids=lambda generate: f"{generate.__module__}.{generate.__name__}")
def test_every_kind_of_request_can_be_generated_and_printed(generate: RequestGenerator) -> None:
    for seed in range(40):
        request = generate(random.Random(seed), "name", NO_WORKERS)
        assert isinstance(request, RawRequest | GrpcRequest)
        assert str(request).startswith(request.endpoint.name)


@pytest.mark.parametrize("path", bodies.MODELS)
def test_every_http_option_is_combined_with_every_other(path: str) -> None:
    rng = random.Random(3)
    names = bodies.option_names(path)
    drawn = [bodies.random_body(rng, path).keys() for _ in range(200)]
    assert {"temperature", "stream_options", "store", "guided_json"} <= set(names)
    assert any(body >= set(names) for body in drawn)
    assert len([body for body in drawn if 3 <= len(body) <= 6]) > 100, "most need few options, or they are rejected"


def test_every_grpc_option_is_drawn() -> None:
    rng = random.Random(3)
    options = common.SamplingOptions()
    drawn = set()
    for _ in range(50):
        messages.randomise_fields(rng, options, messages.field_names(options))
        drawn |= {field.name for field, _ in options.ListFields()}
    assert drawn == set(messages.field_names(options))


def test_generators_by_name_refer_to_existing_fields() -> None:
    for name in messages._BY_NAME:
        descriptor_pool.Default().FindFieldByName(f"paceline.v1.{name}")
    assert set(bodies._BY_NAME) <= {name for path in bodies.MODELS for name in bodies.option_names(path)}


def test_every_method_of_every_process_is_called() -> None:
    rng = random.Random(3)
    called = set()
    for _ in range(600):
        request = grpc_requests.any_method(rng, "name", NO_WORKERS)
        assert isinstance(request, GrpcRequest)
        called |= {(request.endpoint, call.method.rpartition("/")[2]) for call in request.calls}
    served = {(endpoint, method.name) for endpoint, methods in grpc_requests.METHODS.items() for method in methods}
    assert called == served


class FutureOptions(BaseModel):
    """Options that the generators have never seen."""

    model_config = ConfigDict(strict=True)

    warmth: FiniteFloat | None = None
    depth: int | None = None
    gently: bool | None = None


def test_a_new_option_is_drawn_by_its_type() -> None:
    rng = random.Random(3)
    types = {name: set[type]() for name in FutureOptions.model_fields}
    for _ in range(200):
        for name, value in bodies.random_fields(rng, FutureOptions).items():
            types[name].add(type(value))
    assert types == {"warmth": {float, type(None)}, "depth": {int, type(None)}, "gently": {bool, type(None)}}


# Detection of errors --------------------------------------------------------------------------------------------------
# These tests make the product itself report an error, so they fail if its wording and the run's patterns diverge.


@pytest.fixture(params=[command._LOG_FORMAT, router_main._LOG_FORMAT], ids=["worker", "router"])
def monitor(request, tmp_path):
    """A monitor of a file that receives this process's log in a service's format."""
    logger = logging.getLogger("paceline")
    with closing(logging.FileHandler(tmp_path / "service.log", encoding="utf-8")) as handler:
        handler.setFormatter(logging.Formatter(request.param))
        logger.addHandler(handler)
        yield HealthMonitor(tmp_path, {"self": os.getpid()})
        logger.removeHandler(handler)


def raised(error: Exception) -> Exception:
    """Give an exception a traceback."""
    with pytest.raises(type(error)):
        raise error
    return error


def assert_message_and_exception_found(monitor: HealthMonitor, exception: str) -> None:
    message, last_line = monitor.logged_errors()
    assert " ERROR " in message
    assert last_line.startswith(exception)


def test_an_internal_error_in_a_round_is_found_in_the_log(monitor) -> None:
    router = Router()
    for step in ("verifier v", "submit s mode=off", "opened s"):
        router.play(step)
    broken = VerifyResult(router.tasks["s"][1].fence, outcome=None)
    router.rounds.on_verdicts("v", [broken], StepReport(), router.now)
    assert_message_and_exception_found(monitor, "AttributeError")


def test_an_internal_error_in_an_http_handler_is_found_in_the_log(monitor) -> None:
    error_body(raised(KeyError("x")))
    assert_message_and_exception_found(monitor, "KeyError")


async def test_an_internal_error_in_a_grpc_handler_is_found_in_the_log(monitor) -> None:
    context = AsyncMock(**{"abort.side_effect": ConnectionAbortedError})
    with pytest.raises(ConnectionAbortedError):
        await calls.abort(context, raised(KeyError("x")))
    assert_message_and_exception_found(monitor, "KeyError")


def test_a_traceback_is_found_whatever_its_message_and_exception_class(monitor) -> None:
    RateLimitedLogger(logging.getLogger("paceline.test"))("step failed", cause=raised(Unavailable("no worker")))
    assert monitor.logged_errors() == {"paceline.common.types.errors.Unavailable: no worker": 1}


def test_rejections_and_warnings_are_not_internal_errors(monitor) -> None:
    error_body(raised(InvalidRequest("top_k", expected="an integer", got="x")))
    RateLimitedLogger(logging.getLogger("paceline.test"))("drafter failed: %r", FloatingPointError("NaN"))
    assert not monitor.logged_errors()
    assert not monitor.dead_processes()


def test_a_folder_without_logs_is_an_error(tmp_path) -> None:
    with pytest.raises(FileNotFoundError, match="logs"):
        HealthMonitor(tmp_path, {})


def test_an_internal_error_in_a_stream_is_a_failure_and_a_rejection_is_not() -> None:
    request = RawRequest(Endpoint.HTTP, ())
    event = dump(error_body(KeyError("x")))
    status, failure = classify_response(request, b"HTTP/1.1 200 OK\r\n\r\ndata: " + event)
    assert status == "200"
    assert failure
    rejection = dump(error_body(InvalidRequest("top_k", expected="an integer", got="x")))
    assert classify_response(request, b"HTTP/1.1 400 Bad Request\r\n\r\n" + rejection) == ("400 top_k", "")
