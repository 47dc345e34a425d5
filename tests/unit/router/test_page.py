"""The page at ``/`` as HTTP sees it: what may be loaded, from where, by whom."""

from __future__ import annotations

import gzip
import re
from collections.abc import AsyncIterator
from html.parser import HTMLParser

import httpx
import pytest
from paceline.config.router import RouterConfig
from paceline.router.auth import Keys, Names
from paceline.router.http.app import http_app
from paceline.router.http.page.serving import Page

from tests.unit.router.scripted_router import ScriptedRouter

SCRIPT_BYTES = 20_000
"""Of all scripts together, compressed."""
IMPORT = re.compile(r'^import .* from "\./([^"]+)";$', re.MULTILINE)
ELSEWHERE = re.compile(r"(?:https?:)?//[a-z]|@import|url\(")
NAMESPACE = "http://www.w3.org/2000/svg"  # a name, which nobody asks


@pytest.fixture
async def http() -> AsyncIterator[httpx.AsyncClient]:
    """A router on loopback that wants keys."""
    app = http_app(ScriptedRouter(), Keys({}), Names(RouterConfig()))
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app=app), base_url="http://localhost") as client:
        yield client


class Markup(HTMLParser):
    """What a document loads, and whatever in it a strict policy would block."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.loads: list[str] = []
        self.blocked: list[str] = []
        self._inside = ""
        self.feed(text)

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self._inside = tag
        self.loads += [value for name, value in attrs if name in {"src", "href"} and value]
        self.blocked += [f"{tag} {name}" for name, _ in attrs if name == "style" or name.startswith("on")]

    def handle_data(self, data: str) -> None:
        if self._inside in {"script", "style"} and data.strip():
            self.blocked.append(f"text in {self._inside}")


async def test_it_needs_no_key_and_may_load_nothing_but_itself(http: httpx.AsyncClient) -> None:
    page = await http.get("/")
    assert (page.status_code, page.headers["content-type"]) == (200, "text/html; charset=utf-8")
    policy = dict(part.split(" ", 1) for part in page.headers["content-security-policy"].split("; "))
    assert policy["default-src"] == policy["base-uri"] == policy["form-action"] == policy["frame-ancestors"] == "'none'"
    assert policy["script-src"] == policy["style-src"] == policy["connect-src"] == "'self'"
    markup = Markup(page.text)
    assert not markup.blocked
    assert markup.loads
    for path in markup.loads:
        assert (await http.get(f"/{path}")).status_code == 200, path
    assert (await http.get("/internal/status")).status_code == 401


async def test_every_file_has_its_type_and_names_no_other_host(http: httpx.AsyncClient) -> None:
    types = {"/": "text/html", "css": "text/css", "js": "text/javascript", "svg": "image/svg+xml"}
    paths = Page().paths
    for path in paths:
        answer = await http.get(path)
        assert answer.headers["content-type"].split(";")[0] == types[path.rpartition(".")[2]], path
        assert answer.headers["x-content-type-options"] == "nosniff"
        assert not ELSEWHERE.findall(answer.text.replace(NAMESPACE, "")), path
        for name in IMPORT.findall(answer.text):
            assert f"/page/{name}" in paths, f"{path} imports {name}"


async def test_scripts_are_small(http: httpx.AsyncClient) -> None:
    scripts = [(await http.get(path)).content for path in Page().paths if path.endswith(".js")]
    assert 0 < len(gzip.compress(b"".join(scripts))) < SCRIPT_BYTES


async def test_a_browser_keeps_what_has_not_changed(http: httpx.AsyncClient) -> None:
    first = await http.get("/page/main.js")
    assert first.headers["cache-control"] == "no-cache"
    known = {"if-none-match": f'"another", W/{first.headers["etag"]}'}
    again = await http.get("/page/main.js", headers=known)
    assert (again.status_code, again.content, again.headers["etag"]) == (304, b"", first.headers["etag"])
    assert (await http.get("/page/main.js", headers={"if-none-match": '"another"'})).status_code == 200


async def test_it_is_there_under_its_own_name_only(http: httpx.AsyncClient) -> None:
    """Else a page of that other name could read what this one says."""
    for path in ("/", "/page/main.js"):
        answer = await http.get(path, headers={"host": "rebound.example"})
        assert (answer.status_code, answer.json()["error"]["param"]) == (400, "host")


async def test_other_files_are_not_served(http: httpx.AsyncClient) -> None:
    for path in ("/page/", "/page/index.html", "/page/serving.py", "/page/..%2fserving.py"):
        assert (await http.get(path)).status_code == 404, path
