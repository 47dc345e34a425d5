"""The address that the chat page links to."""

import pytest
from paceline.common.config.common import Telemetry
from paceline.common.config.loading import parse
from paceline.common.types.errors import InvalidRequest


@pytest.mark.parametrize("url", ["", "http://127.0.0.1:16686", "http://[::1]:16686/", "https://example.com/jaeger"])
def test_a_web_address_is_accepted(url):
    assert parse(Telemetry, {"jaeger_url": url}).jaeger_url == url


@pytest.mark.parametrize(
    "url", ["javascript:alert(1)", "jaeger:16686", "//jaeger", "http://me:secret@jaeger", "http://jaeger/search?a=1"]
)
def test_other_schemes_credentials_and_queries_are_refused(url):
    with pytest.raises(InvalidRequest, match="jaeger_url"):
        parse(Telemetry, {"jaeger_url": url})
