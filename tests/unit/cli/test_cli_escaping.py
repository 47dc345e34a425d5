"""Control characters from a model or a server never reach the terminal in the demo or in errors."""

import grpc
import pytest
from click.testing import CliRunner
from paceline.cli.main import paceline
from paceline.cli.serving.eval_demo import compare

from tests.unit.cli.cli_scripted import ACCEPTED, Scripted, completed, started, tokens

CONTROLS = "\x1b[8m\x9b2J\x1b]0;t\x07"


@pytest.mark.parametrize("color", [False, True])
async def test_the_demo(capsys, color):
    def script(request, context):
        yield from (started(), tokens(0, CONTROLS, ACCEPTED, drafted=1), completed(1))

    with Scripted(script) as router:
        await compare(router.address, {"chat": "hello"}, color=color)
    assert capsys.readouterr().out.count(r"\x1b[8m\x9b2J\x1b]0;t\x07") == 2


def test_an_error_from_the_server():
    with Scripted(lambda _, context: context.abort(grpc.StatusCode.INVALID_ARGUMENT, CONTROLS)) as router:
        error = CliRunner().invoke(paceline, ["generate", "hello", "--address", router.address]).stderr
    assert r"\x9b2J\x1b]0;t\x07" in error
