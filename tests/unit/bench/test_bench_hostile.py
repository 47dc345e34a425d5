"""Hostile requests: each can be sent again, and nothing that a request may hold is left out."""

from __future__ import annotations

import random

import pytest
from paceline.v1 import common_pb2 as common
from pydantic import BaseModel, ConfigDict, FiniteFloat

from tests.acceptance.hostile import bodies, messages, over_grpc
from tests.acceptance.hostile.requests import KINDS, request, valid
from tests.acceptance.hostile.sent import Calls, Facts, Maker, Octets

NOBODY = Facts()


def test_a_number_is_a_request() -> None:
    first = [request(1, number, NOBODY) for number in range(200)]
    assert [request(1, number, NOBODY) for number in range(200)] == first
    assert [request(2, number, NOBODY) for number in range(200)] != first
    assert valid(1, 5) == valid(1, 5)


@pytest.mark.parametrize("make", KINDS, ids=lambda make: f"{make.__module__}.{make.__name__}")
def test_every_kind_can_be_sent_and_shown(make: Maker) -> None:
    for seed in range(40):
        sent = make(random.Random(seed), "name", NOBODY)
        assert isinstance(sent, Octets | Calls)
        assert str(sent).startswith(sent.door.name)


@pytest.mark.parametrize("path", bodies.MODELS)
def test_every_option_goes_with_every_other_over_http(path: str) -> None:
    rng, names = random.Random(3), bodies.options(path)
    drawn = [body.keys() for body in (bodies.body(rng, path) for _ in range(200))]
    assert {"temperature", "stream_options", "store", "guided_json"} <= set(names)
    assert any(body >= set(names) for body in drawn)
    assert len([body for body in drawn if 3 <= len(body) <= 6]) > 100, "most have few, so that they are not refused"


def test_every_option_is_drawn_over_grpc() -> None:
    rng, options = random.Random(3), common.SamplingOptions()
    drawn = set()
    for _ in range(50):
        messages.alter(rng, options, messages.names(options))
        drawn |= {field.name for field, _ in options.ListFields()}
    assert drawn == set(messages.names(options))


def test_every_method_of_every_process_is_called() -> None:
    rng, called = random.Random(3), set()
    for _ in range(600):
        sent = over_grpc.any_method(rng, "name", NOBODY)
        assert isinstance(sent, Calls)
        called |= {(sent.door, call.method.rpartition("/")[2]) for call in sent.calls}
    assert called == {(door, method.name) for door, methods in over_grpc.METHODS.items() for method in methods}


class Tomorrow(BaseModel):
    """What a request may hold one day."""

    model_config = ConfigDict(strict=True)

    warmth: FiniteFloat | None = None
    depth: int | None = None
    gently: bool | None = None


def test_a_new_option_is_drawn_by_its_type() -> None:
    rng = random.Random(3)
    kinds = {name: set[type]() for name in Tomorrow.model_fields}
    for _ in range(200):
        for name, value in bodies.fields_of(rng, Tomorrow).items():
            kinds[name].add(type(value))
    assert kinds == {"warmth": {float, type(None)}, "depth": {int, type(None)}, "gently": {bool, type(None)}}
