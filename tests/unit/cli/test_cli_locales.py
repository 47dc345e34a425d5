"""Commands in locales whose encoding is not UTF-8."""

import json
import os
import shutil
import subprocess
import sys

import pytest

from tests.support.waiting import PATIENCE_S
from tests.unit.cli.cli_scripted import ACCEPTED, Scripted, completed, started, tokens

TEXT = "Flüt – 海 🌊"
LOCALES = {  # the encoding of the streams, and TEXT in it
    "de_DE.ISO-8859-1": ("latin-1", r"Flüt - \u6d77 \U0001f30a"),
    "ja_JP.EUC-JP": ("euc-jp", r"Flüt - 海 \U0001f30a"),
    "C": ("utf-8", TEXT),
}


def script(request, context):
    yield started()
    yield tokens(0, TEXT, ACCEPTED)
    yield completed(1)


class Locale:
    def __init__(self, name, folder):
        self.encoding, self.text = LOCALES[name]
        self._environment = {"LC_ALL": name, "LOCPATH": str(folder), "PYTHONUTF8": "0", "PYTHONIOENCODING": ""}

    def run(self, *arguments, program=("-m", "paceline.cli.main"), typed="", exit_code=0):
        command = [sys.executable, *program, *(argument.encode(self.encoding) for argument in arguments)]
        done = subprocess.run(
            command,
            input=typed.encode(self.encoding),
            capture_output=True,
            env=os.environ | self._environment,
            timeout=PATIENCE_S,
            check=False,
        )
        assert done.returncode == exit_code, done.stderr
        return done


@pytest.fixture(scope="module", params=LOCALES)
def locale(request, tmp_path_factory):
    name, folder = request.param, tmp_path_factory.mktemp("locales")
    if name != "C":
        if not shutil.which("localedef") or not os.path.isdir("/usr/share/i18n/locales"):
            pytest.skip("needs localedef and its sources")
        source, charmap = name.split(".")
        subprocess.run(["localedef", "-i", source, "-f", charmap, folder / name], timeout=PATIENCE_S, check=True)
    return Locale(name, folder)


def test_text_passes_through_arguments_and_streams(locale):
    with Scripted(script) as server:
        generated = locale.run("generate", "Flüt", "--address", server.address)
        chatted = locale.run("chat", "--address", server.address, typed="Flüt\n")
    assert [request.chat.messages[0].content for request in server.requests] == ["Flüt"] * 2
    for done in (generated, chatted):
        assert done.stdout.decode(locale.encoding) == locale.text + "\n"
        assert ("tau 2.50" if locale.encoding == "latin-1" else "τ 2.50") in done.stderr.decode(locale.encoding)


def test_json_is_lossless_utf8(locale):
    with Scripted(script) as server:
        done = locale.run("generate", "x", "--json", "--address", server.address)
    assert json.loads(done.stdout.decode("utf-8"))["text"] == TEXT


@pytest.mark.parametrize("module", ["paceline.router", "paceline.draft", "paceline.verifier"])
def test_services_print_their_help(locale, module):
    assert "Configuration fields" in locale.run("--help", program=("-m", module)).stdout.decode(locale.encoding)


def test_tables_stay_aligned(locale):
    code = f"from paceline.common.terminal.table import table\nprint(table([({TEXT!a}, 1), ('a', 2)]))"
    done = locale.run(program=("-c", f"import sys\nsys.stdout.reconfigure(encoding={locale.encoding!r})\n{code}"))
    first, second = done.stdout.decode(locale.encoding).splitlines()
    assert (first, len(second)) == (f"{locale.text}  1", len(first))


def test_a_path_that_the_locale_cannot_name_is_refused(locale, tmp_path):
    if locale.encoding == "utf-8":
        pytest.skip("it names every path")
    (tmp_path / "c.yaml").write_text(f"cache: {{folder: {tmp_path}/🌊}}", encoding="utf-8")
    done = locale.run("serve", "fake:", "--config", str(tmp_path / "c.yaml"), exit_code=2)
    assert b"cache.folder: expected a path in the locale's encoding" in done.stderr
