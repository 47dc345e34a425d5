"""Numbers and blank values in routes, prices, guardrails and configuration."""

from decimal import Decimal

import pytest
from paceline.common.config.loading import load
from paceline.common.config.prices import PriceList
from paceline.common.config.router import RouterConfig
from paceline.common.types.errors import InvalidRequest
from paceline.router.routes.loading import read_routes_config
from paceline.speculation.guardrails.rules import read_rules

ROUTE = "version: a\nroutes:\n  help:\n    model: big\n    "
RULE = ROUTE + "rules:\n    - name: free\n      model: small\n      "
NOT_WHOLE = ["2.000", "'2.000'", "${NUMBER}", "2.500", "2,000", "1,000,000", "1.000.000", "2 000", "1:30", "off", "yes"]


@pytest.fixture
def write(tmp_path, monkeypatch):
    monkeypatch.setenv("NUMBER", "2.000")

    def write_file(text):
        (tmp_path / "f.yaml").write_text(text)
        return str(tmp_path / "f.yaml")

    return write_file


@pytest.mark.parametrize("text", [*NOT_WHOLE, ""])
def test_a_doubtful_number_is_refused_wherever_it_is_given(write, text):
    with pytest.raises(InvalidRequest, match=r"max_prompt_chars: expected.*line 8"):
        read_routes_config(write(f"{RULE}max_prompt_chars: {text}"))
    with pytest.raises(InvalidRequest, match=r"window: expected.*line 6"):
        read_rules(write(f"version: a\nrules:\n- name: a\n  signal: drift\n  limit: 0.1\n  window: {text}"))
    with pytest.raises(InvalidRequest, match=r"max_tokens_limit: expected.*line 1"):
        load(RouterConfig, write(f"max_tokens_limit: {text}"))
    with pytest.raises(InvalidRequest, match=r"tenant_max_waiting: expected.*command line"):
        load(RouterConfig, None, [f"tenant_max_waiting={text}"])


@pytest.mark.parametrize(("text", "value"), [("0100", 100), ("089", 89), ("2_000", 2000), ("2.0", 2), ("null", None)])
def test_numbers_are_decimal_and_null_lifts_a_limit(write, text, value):
    assert (
        read_routes_config(write(f"{RULE}max_prompt_chars: {text}")).routes["help"].rules[0].max_prompt_chars == value
    )
    assert load(RouterConfig, None, [f"max_tokens_limit={text}"]).max_tokens_limit == value


@pytest.mark.parametrize(
    ("start", "field"),
    [
        *((RULE, name) for name in ("tenants", "labels", "tools", "fallbacks", "min_prompt_chars", "classifier")),
        *((ROUTE, name) for name in ("fallback_on", "first_token_timeout_s")),
    ],
)
def test_an_emptied_condition_is_refused(write, start, field):
    with pytest.raises(InvalidRequest, match=f"{field}: expected.*line {len(start.splitlines())}"):
        read_routes_config(write(f"{start}{field}:\n        # - trial\n"))


def test_prices_are_decimal(write):
    price = load(PriceList, write("models: {m: {input: 010,output: 1.250, cached_input: 2.000}}")).models["m"]
    assert (price.input, price.output, price.cached_input) == (10, Decimal("1.25"), 2)


@pytest.mark.parametrize("text", ["0,15", "1,000,000", "1,000.50", "1:30", "1:30.5", "no", ""])
def test_a_doubtful_price_is_named_whatever_the_model_is_called(write, text):
    with pytest.raises(InvalidRequest, match=r"\.cached_input: expected.*line 2"):
        load(PriceList, write(f"models:\n  SmolLM2-135M: {{cached_input: {text}, input: 1, output: 2}}"))
