"""How the web page is served: content security policy, caching and access."""

import gzip
import re
from collections.abc import AsyncIterator
from html.parser import HTMLParser

import httpx
import pytest
from paceline.common.config.router import RouterConfig
from paceline.router.http.app import http_app
from paceline.router.http.page.serving import Page
from paceline.router.tenants.auth import AllowedHosts, Keys

from tests.unit.router.scripted_router import ScriptedRouter

MAX_SCRIPT_BYTES = 20_000
"""The limit on the gzip-compressed size of the page's own scripts."""
IMPORT = re.compile(r'^import .* from "\./([^"]+)";$', re.MULTILINE)
EXTERNAL_URL = re.compile(r"(?:https?:)?//[a-z]|@import|url\(")
NAMESPACE = "http://www.w3.org/2000/svg"  # an XML namespace, which is never fetched


@pytest.fixture
async def http() -> AsyncIterator[httpx.AsyncClient]:
    """A client of a loopback router that requires API keys."""
    app = http_app(ScriptedRouter(), Keys({}), AllowedHosts(RouterConfig()))
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app=app), base_url="http://localhost") as client:
        yield client


class Markup(HTMLParser):
    """Collects a document's URLs, and the inline code that a strict content security policy would block."""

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


async def test_page_needs_no_key_and_loads_only_its_own_files(http: httpx.AsyncClient) -> None:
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
    types["mjs"] = types["js"]
    paths = Page().paths
    for path in paths:
        response = await http.get(path)
        assert response.headers["content-type"].split(";")[0] == types[path.rpartition(".")[2]], path
        assert response.headers["x-content-type-options"] == "nosniff"
        if not path.startswith("/page/vendor/"):  # a Markdown parser spells out URLs
            assert not EXTERNAL_URL.findall(response.text.replace(NAMESPACE, "")), path
        for name in IMPORT.findall(response.text):
            assert f"/page/{name}" in paths, f"{path} imports {name}"


async def test_scripts_are_small(http: httpx.AsyncClient) -> None:
    scripts = [(await http.get(path)).content for path in Page().paths if path.endswith(".js")]
    assert 0 < len(gzip.compress(b"".join(scripts))) < MAX_SCRIPT_BYTES


async def test_etag_revalidation(http: httpx.AsyncClient) -> None:
    first = await http.get("/page/main.js")
    assert first.headers["cache-control"] == "no-cache"
    known = {"if-none-match": f'"another", W/{first.headers["etag"]}'}
    again = await http.get("/page/main.js", headers=known)
    assert (again.status_code, again.content, again.headers["etag"]) == (304, b"", first.headers["etag"])
    assert (await http.get("/page/main.js", headers={"if-none-match": '"another"'})).status_code == 200


async def test_unknown_host_header_is_rejected(http: httpx.AsyncClient) -> None:
    """Otherwise another site could read the responses through DNS rebinding."""
    for path in ("/", "/page/main.js"):
        response = await http.get(path, headers={"host": "rebound.example"})
        assert (response.status_code, response.json()["error"]["param"]) == (400, "host")


async def test_other_files_are_not_served(http: httpx.AsyncClient) -> None:
    for path in ("/page/", "/page/index.html", "/page/serving.py", "/page/..%2fserving.py"):
        assert (await http.get(path)).status_code == 404, path
