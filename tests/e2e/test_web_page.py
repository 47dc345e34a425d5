"""The web page at ``/`` in a real browser, served by a router with scripted workers."""

import hashlib
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from paceline.common.runtime.http.server import HttpServer
from paceline.common.runtime.machine.ports import shared_socket
from paceline.common.types.params import SpeculationMode, SpeculationParams
from paceline.router.http.app import http_app
from paceline.router.router import Router
from paceline.router.tenants.auth import OPEN, Caller, Keys
from paceline.telemetry import names

from tests.e2e.browser import PHONE, blank_page, on_browser_loop
from tests.support.scripted_model import Script, scripted_cluster, tokenizer_files
from tests.unit.cli.provenance.kit import watched
from tests.unit.router.router_kit import ask, cluster, collect
from tests.unit.router.router_workers import DraftScript, ScriptedDraft, ScriptedVerifier

pytestmark = [pytest.mark.e2e, on_browser_loop]

MAX_TOKENS = 128


@asynccontextmanager
async def open_page(
    browser: Any, router: Router, keys: Keys = OPEN, jaeger_url: str = "", **device: Any
) -> AsyncIterator[Any]:
    """Open the page in a browser.

    Script errors, console errors and requests to other hosts fail the test, unless they contain a text of
    ``page.expected_errors``. The list applies when the page has closed, because the page polls until then.
    """
    listener = shared_socket("127.0.0.1", 0)
    url = f"http://127.0.0.1:{listener.getsockname()[1]}"
    server = HttpServer(http_app(router, keys, jaeger_url=jaeger_url), listener, grace_s=1)
    await server.start()
    errors: list[str] = []
    expected_errors = ["401 (Unauthorized)", "400 (Bad Request)"]
    try:
        async with blank_page(browser, errors, lambda request: request.url.startswith(url), **device) as page:
            page.server, page.expected_errors = server, expected_errors
            await page.goto(url)
            await page.locator("#model-name:not(:empty), #key-form:visible").wait_for()
            await set_option(page, "Max tokens", str(MAX_TOKENS))
            yield page
    finally:
        await server.stop()
    assert not [text for text in errors if not any(expected in text for expected in expected_errors)]


async def set_option(page: Any, label: str, value: str) -> None:
    """Unlike ``fill``, this does not need the field to be visible."""
    script = "(field, value) => { field.value = value; field.dispatchEvent(new Event('input')); }"
    await page.get_by_label(label).evaluate(script, value)


async def send_prompt(page: Any, prompt: str, *, texts: int = 1) -> Sequence[str]:
    """Send a prompt, wait for ``texts`` responses, and return their texts."""
    await page.get_by_label("Message").fill(prompt)
    await page.get_by_role("button", name="Send").click()
    await page.locator("[aria-busy=false]").nth(texts - 1).wait_for()
    await page.get_by_role("button", name="Send").wait_for()
    responses: Sequence[str] = await page.locator(".text").all_text_contents()
    return responses


async def test_a_chat_shows_the_provenance_of_its_tokens(browser: Any) -> None:
    async with cluster([ScriptedVerifier()], [ScriptedDraft()]) as router, open_page(browser, router) as page:
        await page.get_by_label("Compare with speculation off").check()
        speculating, plain = await send_prompt(page, "Ride", texts=2)
        assert speculating == plain
        assert len(plain) == MAX_TOKENS, "expected one letter per token, up to the page's max_tokens"
        await page.get_by_text("Identical output").wait_for()
        assert await page.locator(".text").nth(1).locator(".accepted").count() == 0
        await page.get_by_label("Token sources").check()
        await page.locator(".text .accepted").first.hover()
        card = page.locator("#card")
        assert "Drafted byguess (ngram)Accepted byscripted" in await card.text_content()
        await page.keyboard.press("Escape")
        assert float(await page.locator("#tau").text_content()) > 1
        assert await page.locator("#positions li").count() > 1


async def test_a_base_model_continues_a_text(browser: Any) -> None:
    script = Script("Cyclists ride in a line because it is faster.")
    async with scripted_cluster(script, tokenizer_files("", ())) as served, open_page(browser, served.router) as page:
        await page.get_by_role("button", name="Cyclists ride in a line because").click()
        assert (await page.locator("[aria-busy=false] .text").text_content()).startswith(" it is faster.")


async def test_each_response_links_to_its_trace(browser: Any, tmp_path: Path) -> None:
    url = "https://jaeger.example/ui/"
    async with watched(tmp_path) as observed, open_page(browser, observed.router, jaeger_url=url) as page:
        await page.locator("#map li").first.wait_for()  # the address comes with the status
        await page.get_by_label("Compare with speculation off").check()
        await send_prompt(page, "Ride", texts=2)
        links = [await link.get_attribute("href") for link in await page.get_by_role("link", name="View trace").all()]
    first, second = (root.span.trace_id.hex() for root in observed.collector.spans if root.name == names.GENERATE)
    assert links == [f"{url}trace/{first}", f"{url}trace/{second}"]


@pytest.mark.parametrize(("url", "sample_ratio"), [("", 1), ("https://jaeger.example", 0)])
async def test_a_link_needs_an_address_and_a_trace(browser: Any, tmp_path: Path, url: str, sample_ratio: int) -> None:
    async with (
        watched(tmp_path, telemetry={"sample_ratio": sample_ratio}) as observed,
        open_page(browser, observed.router, jaeger_url=url) as page,
    ):
        await page.locator("#map li").first.wait_for()
        await send_prompt(page, "Ride")
        assert await page.get_by_role("link", name="View trace").count() == 0


async def test_fired_rules_canaries_and_a_refused_file_are_shown(browser: Any, tmp_path: Path) -> None:
    (rules := tmp_path / "rules").write_text(
        "{version: 1, rules: [{name: floor, signal: acceptance, limit: 0.1, window: 10}],"
        " canaries: [{candidate: <b>new</b>, incumbent: guess}]}"
    )
    files = {"guardrails_file": str(rules), "guardrails_state_folder": str(tmp_path / "state")}
    drafts = [ScriptedDraft(DraftScript(wrong_every=1))]
    async with cluster([ScriptedVerifier()], drafts, **files) as router, open_page(browser, router) as page:
        await collect(router, ask(speculation=SpeculationParams(SpeculationMode.FIXED, 4)))
        rules.write_text("rules: [")
        for text in ("Rule floor fired for drafter guess", "Canary <b>new</b> running, 10%", "rules file is refused"):
            await page.get_by_role("region", name="Guardrails").get_by_text(text).wait_for()


async def test_tokens_can_be_navigated_by_keyboard(browser: Any) -> None:
    async with cluster([ScriptedVerifier()], [ScriptedDraft()]) as router, open_page(browser, router) as page:
        await page.get_by_label("Token sources").check()
        await page.get_by_label("Message").fill("Ride")
        await page.keyboard.press("Enter")
        await page.locator("[aria-busy=false] .text").wait_for()
        await page.get_by_role("group", name="Response").focus()
        for token, key in ((1, "Home"), (2, "ArrowRight"), (1, "ArrowLeft"), (MAX_TOKENS, "End")):
            await page.keyboard.press(key)
            assert f"Token{token}Round" in await page.locator("#card").text_content()
        await page.keyboard.press("Escape")
        assert not await page.locator("#card").is_visible()


async def test_a_killed_draft_worker_is_down_on_the_map_until_it_is_back(browser: Any) -> None:
    drafts = [ScriptedDraft(DraftScript(), f"d-{number}") for number in range(2)]
    async with cluster([ScriptedVerifier()], drafts, reconnect_max_s=0.2) as router, open_page(browser, router) as page:
        up, down, standby = (page.locator(f"#map [data-state={state}]") for state in ("up", "down", "standby"))
        await up.nth(2).wait_for()
        killed = drafts[1].address
        await drafts[1].kill()
        await down.wait_for()
        assert killed in await down.text_content()
        await page.get_by_text(f"Draft worker {killed} is down").wait_for()
        assert await send_prompt(page, "Ride")
        await drafts[1].start(int(killed.rpartition(":")[2]))
        await standby.wait_for()
        assert killed in await standby.text_content()


async def test_a_wrong_api_key_is_reported_and_the_right_one_opens_the_page(browser: Any) -> None:
    keys = Keys({hashlib.sha256(b"the-right-key").hexdigest(): Caller("acme")})
    async with cluster([ScriptedVerifier()]) as router, open_page(browser, router, keys, **PHONE) as page:
        field = page.get_by_label("API key")
        await field.fill("a-wrong-key")
        await field.press("Enter")
        await page.get_by_text("The server does not know this API key. Enter another one.").wait_for()
        await field.fill("the-right-key")
        await field.press("Enter")
        await field.wait_for(state="hidden")
        assert await send_prompt(page, "Ride")
        await page.get_by_role("button", name="Statistics").click()
        await page.get_by_text("The cluster map requires an admin key.").wait_for()
        assert await page.locator("#map li").count() == 0, "only admins may see the workers"


async def test_learned_versions_are_shown_as_text(browser: Any) -> None:
    old = {"model_id": "v1", "state": "rolled_back", "tenants": ["*"], "held_out_tau": 2, "reason": "<i>slower</i>"}
    old |= {"served_tau": None, "workers": 0}
    serving = old | {"model_id": "v2", "state": "serving", "reason": "", "served_tau": 2.2, "workers": 1}
    canary = old | {"model_id": "<b>v3</b>", "state": "canary", "tenants": ["a", "<b>"], "reason": ""}
    learning = {"message": "<b>waiting</b>", "pinned": "v2", "canary": "2.1 vs 1.8", "versions": [old, serving, canary]}

    async def add_learning(route: Any) -> None:
        status = await (await route.fetch()).json()
        status["stats"]["learning"] = learning
        await route.fulfill(json=status)

    async with cluster([ScriptedVerifier()]) as router, open_page(browser, router) as page:
        await page.route("**/internal/status", add_learning)
        panel = page.get_by_role("region", name="Learning")
        for text in ("Learner: <b>waiting</b>", "Pinned to v2", "Canary: 2.1 vs 1.8"):
            await panel.get_by_text(text).wait_for()
        newest, *others = await panel.get_by_role("listitem").all_text_contents()
        assert newest.startswith("<b>v3</b> canaryτ 2.00 held out · tenants a, <b>No draft worker has loaded it.")
        assert others == [
            "v2 servingτ 2.00 held out, 2.20 served · all tenants · 1 draft worker",
            "v1 rolled backτ 2.00 held out · all tenants<i>slower</i>",
        ]
        learning["versions"] = []
        await panel.get_by_text("No learned versions yet.").wait_for()
        await page.unroute_all(behavior="wait")
        await panel.wait_for(state="hidden")
