"""The SDK refuses the same options as the server, in the same words."""

from collections.abc import Callable
from typing import Any, cast

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.params import SamplingParams, SpeculationMode, SpeculationParams
from paceline.common.types.wire import from_sampling
from paceline_client import InvalidRequestError, Speculation
from paceline_client._options import GenerateOptions, build_request

WRONG: list[tuple[str, Any]] = [
    ("temperature", -0.1),
    ("temperature", 101),
    ("temperature", float("nan")),
    ("temperature", True),
    ("temperature", "hot"),
    ("top_k", -1),
    ("top_k", 1.5),
    ("top_k", 2**31 + 1),
    ("top_p", 0),
    ("top_p", 1.01),
    ("min_p", -1),
    ("min_p", float("inf")),
    ("seed", -1),
    ("seed", 2**64),
    ("max_tokens", 0),
    ("max_tokens", True),
    ("stop", ("",)),
    ("stop", ("x" * 257,)),
    ("stop", ("x",) * 17),
    ("stop_token_ids", (-1,)),
    ("stop_token_ids", (2**32,)),
    ("stop_token_ids", (1,) * 65),
    ("repetition_penalty", 0),
    ("repetition_penalty", 10.1),
    ("presence_penalty", -2.1),
    ("frequency_penalty", float("nan")),
    ("relaxed_acceptance", 0),
    ("relaxed_acceptance", 1.5),
    ("logprobs", 21),
    ("prompt_logprobs", -1),
    ("bad_words", ((),)),
    ("bad_words", ((1,) * 33,)),
    ("bad_words", ((1,),) * 257),
]


@pytest.mark.parametrize(("field", "value"), WRONG)
def test_invalid_sampling_gets_the_servers_message(field: str, value: Any) -> None:
    with pytest.raises(InvalidRequest) as servers:
        SamplingParams(**{field: value})
    with pytest.raises(InvalidRequestError) as ours:
        build_request("x", cast(GenerateOptions, {field: value}))
    assert str(ours.value) == str(servers.value)


NUMBERS = (
    "temperature", "top_k", "top_p", "min_p", "seed", "max_tokens", "repetition_penalty", "presence_penalty",
    "frequency_penalty", "relaxed_acceptance",
)  # fmt: skip


@settings(max_examples=300)
@given(st.sampled_from(NUMBERS), st.floats() | st.floats(0, 1) | st.integers())
@example("temperature", 10**400)  # more than a float can be
@example("top_k", -(10**400))
def test_numbers_are_validated_as_on_the_server(field: str, value: float) -> None:
    def outcome(resolve: Callable[[], SamplingParams]) -> SamplingParams | str:
        try:
            return resolve()
        except (InvalidRequest, InvalidRequestError) as error:
            return str(error)

    options = cast(GenerateOptions, {field: value})
    sent = outcome(lambda: from_sampling(build_request("x", options).sampling))
    assert sent == outcome(lambda: SamplingParams(**{field: value}))  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("mode", "k", "drafter"), [("fixed", None, ""), ("auto", 65, ""), ("off", -1, ""), ("auto", None, "x" * 65)]
)
def test_invalid_speculation_gets_the_servers_message(mode: Any, k: int | None, drafter: str) -> None:
    with pytest.raises(InvalidRequest) as servers:
        SpeculationParams(SpeculationMode(mode), k, drafter)
    with pytest.raises(InvalidRequestError) as ours:
        Speculation(mode, k, drafter)
    assert str(ours.value) == str(servers.value)
