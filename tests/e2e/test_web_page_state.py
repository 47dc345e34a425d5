"""The web page loses nothing that the user typed or read, sends what it shows, and keeps every failure in view."""

import hashlib
import random
from contextlib import asynccontextmanager

import pytest
from paceline.common.config.verifier import TargetEngineConfig, VerifierConfig
from paceline.router.tenants.auth import Caller, Keys
from PIL import Image

from bench.lib.pictures import file_of, sign
from bench.lib.small_cluster import served_verifier
from tests.e2e.browser import PHONE, drop_file, on_browser_loop, paste_file
from tests.e2e.test_web_page import open_page, send_prompt, set_option
from tests.e2e.test_web_page_answers import chat
from tests.models.vision_kit import save_smolvlm
from tests.support.scripted_model import Script, frontend, scripted_cluster
from tests.support.waiting import PATIENT_ROUTER, until
from tests.unit.router.router_kit import cluster
from tests.unit.router.router_workers import ScriptedDraft, ScriptedVerifier

pytestmark = [pytest.mark.e2e, on_browser_loop]

KEYS = Keys({hashlib.sha256(key).hexdigest(): Caller("acme") for key in (b"first-key", b"second-key")})
LONG = "A line.\n\n" * 60


def sent_bodies(page):
    bodies = []
    page.on("request", lambda request: request.post_data and bodies.append(request.post_data_json))
    return bodies


def history(body):
    return [message["content"] for message in body["messages"]]


async def polled(page):
    """Wait until the page has certainly drawn a new status."""
    for _ in range(2):
        async with page.expect_response("**/internal/status"):
            await page.evaluate("document.dispatchEvent(new Event('visibilitychange'))")


async def has_focus(locator):
    return await locator.evaluate("element => element === document.activeElement")


async def notice(page):
    """Return the notice once it has appeared, which must be within the window."""
    alert = page.locator("#notice:not(:empty)")
    await alert.wait_for()
    box = await alert.bounding_box()
    assert 0 <= box["y"] <= page.viewport_size["height"] - box["height"]
    return await alert.inner_text()


async def enter_key(page, key):
    await page.get_by_label("API key").fill(key)
    await page.keyboard.press("Enter")


async def start_answer(page, text):
    await page.get_by_label("Message").fill("Go")
    await page.get_by_role("button", name="Send").click()
    await page.locator("[aria-busy=true] .formatted", has_text=text).wait_for()


async def test_the_key_form_waits_and_nothing_in_the_background_moves_the_focus(browser):
    async with cluster([ScriptedVerifier()]) as router, open_page(browser, router, KEYS) as page:
        bodies, field = sent_bodies(page), page.get_by_label("API key")
        await enter_key(page, "first-key")
        await page.get_by_role("button", name="API key").click()
        await page.keyboard.type("second")
        await polled(page)
        await page.keyboard.type("-key")
        assert (await field.input_value(), await has_focus(field)) == ("second-key", True)
        await page.keyboard.press("Enter")
        await field.wait_for(state="hidden")
        assert (bodies, await page.get_by_label("Message").input_value()) == ([], "")

        await page.keyboard.type("A quest")
        await page.route("**/internal/status", lambda route: route.continue_(headers={}))  # the key is revoked
        await field.wait_for()
        assert await has_focus(page.get_by_label("Message"))


@pytest.mark.parametrize("key", ["first\u2013key", "first-key\u200b"])
async def test_a_key_with_a_typographic_character_is_refused_at_its_field(browser, key):
    async with cluster([ScriptedVerifier()]) as router, open_page(browser, router, KEYS) as page:
        await enter_key(page, key)
        await page.locator("#key-error", has_text="a character that no key has").wait_for()
        await page.reload()
        await enter_key(page, "first-key")
        await page.get_by_label("API key").wait_for(state="hidden")


async def test_any_valid_option_is_sent_and_an_invalid_one_is_pointed_out(browser):
    async with chat(browser, Script("Hi.")) as page:
        bodies = sent_bodies(page)
        await set_option(page, "Temperature", "0.75")
        await set_option(page, "Max tokens", "")
        await send_prompt(page, "One")
        assert (bodies[0]["temperature"], "max_tokens" in bodies[0]) == (0.75, False)
        for label, value in (("Temperature", "7"), ("Max tokens", "0.5")):
            await set_option(page, label, value)
            await page.get_by_label("Message").fill("Two")
            await page.get_by_role("button", name="Send").click()
            assert ((await notice(page)).startswith(label), await has_focus(page.get_by_label(label))) == (True, True)
            await page.keyboard.press("Escape")
            assert await has_focus(page.get_by_text("Options", exact=True))
            await set_option(page, label, "1")
        assert (len(bodies), await page.get_by_label("Message").input_value()) == (1, "Two")


async def test_the_chat_and_the_draft_survive_an_example_and_a_reload_but_not_the_tab(browser):
    async with chat(browser, Script("<think>\nHm.\n</think>\n\n**Yes.**")) as page:
        bodies, message = sent_bodies(page), page.get_by_label("Message")
        await message.fill("half a thought")
        await page.get_by_role("button", name="Why do riders").click()
        await page.locator("[aria-busy=false]").wait_for()
        assert await has_focus(message)
        before = [await page.locator(css).inner_html() for css in ("#turns", "#sources")]
        await page.reload()
        await page.locator("#model-name", has_text="scripted").wait_for()
        assert await page.locator("#sources").inner_html() == before[1]
        assert await page.locator("#turns").inner_html() == before[0]
        assert await message.input_value() == "half a thought"
        await send_prompt(page, "Sure?", texts=2)
        assert history(bodies[-1]) == ["Why do riders ride in a line?", "**Yes.**", "Sure?"]
        assert await page.context.storage_state(indexed_db=True) == {"cookies": [], "origins": []}


async def test_a_reload_during_an_answer_keeps_what_had_arrived(browser):
    async with chat(browser, Script("One, two, three, four, five, six, seven.", pause_after="six")) as page:
        await start_answer(page, "One")
        await page.reload()
        await page.locator("[aria-busy=false] .formatted", has_text="One").wait_for()
        assert await page.get_by_role("button", name="Send").is_visible()


async def test_a_chat_that_exceeds_the_tabs_storage_keeps_its_text(browser):
    enlarge = """async () => {
        const { state } = await import("./page/state.js");
        state.turns[0].images.push("data:image/png;base64," + "A".repeat(6e6));
    }"""
    async with chat(browser, Script("Hi.")) as page:
        await send_prompt(page, "Look")
        await page.evaluate(enlarge)
        await page.reload()
        assert "too large to survive" in await notice(page)
        assert await page.locator(".prompt, .formatted, .text").all_text_contents() == ["Look", "Hi.", "Hi."]


async def test_a_double_click_sends_one_question_and_an_unanswered_one_returns_to_the_field(browser):
    async with chat(browser, Script("Hi.")) as page:
        bodies, held = sent_bodies(page), []
        await page.route("**/chat/completions", held.append)
        await page.get_by_label("Message").fill("Hello")
        await page.get_by_role("button", name="Send").dblclick()
        await page.get_by_label("Message").fill("again")
        await page.get_by_role("button", name="Stop").click()
        await page.get_by_role("button", name="Send").wait_for()
        assert (len(bodies), await page.get_by_label("Message").input_value()) == (1, "Hello\n\nagain")
        await page.unroute_all(behavior="ignoreErrors")
        await send_prompt(page, "Hello")
        assert history(bodies[-1]) == ["Hello"]


async def test_an_answer_that_breaks_off_stays_on_screen_and_in_the_history(browser):
    script = Script(f"{LONG}One, two, three, four, five, six, seven.", pause_after="six")
    async with scripted_cluster(script) as served, open_page(browser, served.router) as page:
        bodies = sent_bodies(page)
        await set_option(page, "Max tokens", "4096")
        await start_answer(page, "One")
        await page.locator("#conversation").evaluate("box => box.scrollTo({ top: 0 })")
        page.expected_errors.append("net::ERR_")
        await page.server.stop()
        assert (await notice(page)).startswith("The connection to the server was lost. Check")
        shown = await page.locator("[aria-busy=false] .text").text_content()
        await page.get_by_label("Message").fill("Go on")
        await page.keyboard.press("Enter")
        await until(page.get_by_label("Message").input_value, "the unsent message to return")
        assert await page.get_by_label("Message").input_value() == "Go on"
        assert history(bodies[-1]) == ["Go", shown, "Go on"]


async def test_errors_are_in_the_users_words_and_in_view(browser):
    async with chat(browser, Script(LONG), **PHONE) as page:
        await send_prompt(page, "Fill the window")
        await paste_file(page, file_of(sign("STOP", "red")))
        assert (await notice(page)).startswith("This model reads only text.")
        assert not await page.get_by_title("Remove this image").count()
        await page.get_by_label("Message").fill("word " * 10_000)
        await page.get_by_role("button", name="Send").click()
        await page.locator("#notice", has_text="more than the model can read").wait_for()
        assert (await notice(page)).endswith("start a new chat.")
        assert (await page.locator("article").count(), len(await page.get_by_label("Message").input_value())) == (
            1,
            50_000,
        )


@asynccontextmanager
async def vision_page(browser, folder, **device):
    engine = TargetEngineConfig(model=str(save_smolvlm(folder).folder), dtype="float32", kv_tokens=8192, threads=1)
    async with (
        served_verifier(VerifierConfig(engine=engine)) as address,
        frontend({**PATIENT_ROUTER, "verifiers": [address]}) as served,
        open_page(browser, served.router, **device) as page,
    ):
        await page.get_by_role("button", name="Add an image").wait_for()
        await set_option(page, "Max tokens", "4")
        yield page


async def test_photos_are_scaled_other_files_are_named_and_a_new_chat_has_neither(browser, tmp_path):
    photo = file_of(Image.frombytes("RGB", (4000, 3000), random.Random(0).randbytes(36_000_000)), "JPEG", quality=80)
    (tmp_path / "photo.jpg").write_bytes(photo)
    assert len(photo) > 7_600_000
    async with vision_page(browser, tmp_path / "model") as page:
        bodies, attached = sent_bodies(page), page.get_by_title("Remove this image")
        await page.locator("#image-files").set_input_files([tmp_path / "photo.jpg"] * 4)
        await attached.nth(3).wait_for()
        await send_prompt(page, "What are these?")
        assert len(history(bodies[0])[0]) == 5
        assert await page.locator(".prompt img").first.evaluate("image => image.naturalWidth") == 1600
        for name, kind in (("plan.svg", "image/svg+xml"), ("paper.pdf", "application/pdf")):
            await drop_file(page, b"<svg/>", name, kind)
            await page.locator("#notice", has_text=f"{name} cannot be read as a picture").wait_for()
        await drop_file(page, file_of(sign("STOP", "red"), "BMP"), "sign.bmp", "image/bmp")
        await attached.wait_for()
        await page.get_by_role("button", name="New chat").click()
        assert (await attached.count(), await page.locator("#tau, #count-target").all_inner_texts()) == (0, ["–"] * 2)


async def test_a_warning_appears_with_its_answer(browser, tmp_path):
    async with vision_page(browser, tmp_path) as page:
        await paste_file(page, file_of(sign("STOP", "red")))
        await page.get_by_title("Remove this image").wait_for()
        await send_prompt(page, "What is this?")
        await page.evaluate("dispatchEvent(new Event('pagehide'))")
        saved = await page.evaluate("sessionStorage.paceline")
    async with chat(browser, Script("A cat.")) as page:  # as if the server had restarted with a text-only model
        await page.add_init_script(f"sessionStorage.paceline = {saved!r}")
        await page.reload()
        await page.locator("#model-name", has_text="scripted").wait_for()
        await send_prompt(page, "And now?", texts=2)
        notes = await page.locator("article").last.get_by_role("note").all_inner_texts()
        assert "An earlier picture was replaced with a note, because the model reads only text." in notes


async def test_a_comparison_drafts_from_no_earlier_answer(browser):
    async with cluster([ScriptedVerifier()], [ScriptedDraft()]) as router, open_page(browser, router) as page:
        bodies = sent_bodies(page)
        await send_prompt(page, "Ride")
        await page.get_by_label("Compare with speculation off").check()
        await send_prompt(page, "Walk", texts=3)
        await send_prompt(page, "Ride", texts=5)
        compared = [{"continuations": False}, {"mode": "off"}]
        assert [body["speculation"] for body in bodies] == [{"continuations": True}, *compared * 2]
        assert [len(history(body)) for body in bodies] == [1, 3, 3, 1, 1]
        assert "as when this was first asked" in await page.locator(".outcome").last.inner_text()


async def test_a_stopped_comparison_is_not_busy(browser):
    async with chat(browser, Script("One, two, three, four, five, six, seven.", pause_after="six")) as page:
        await page.get_by_label("Compare with speculation off").check()
        await start_answer(page, "One")
        await page.get_by_role("button", name="Stop").click()
        await page.get_by_text("Stopped.").wait_for()
        assert not await page.locator("[aria-busy=true]").count()


async def test_the_details_fit_a_phone(browser):
    long_draft = """async () => {
        const { state, update } = await import("./page/state.js");
        const { rounds } = state.turns[0].runs[0];
        rounds.push({ ...rounds[0], verified: 40, accepted: 40 });
        update();
    }"""
    async with cluster([ScriptedVerifier()], [ScriptedDraft()]) as router, open_page(browser, router, **PHONE) as page:
        await set_option(page, "Max tokens", "1")
        await send_prompt(page, "Ride")
        assert (await page.locator(".run-summary").inner_text()).startswith("1 token in 1 round")
        assert await page.locator("#model-name").evaluate("name => name.clientWidth > 300")
        await page.evaluate(long_draft)
        await page.get_by_role("button", name="Statistics").click()
        assert await page.locator("#positions").evaluate("chart => chart.scrollWidth === chart.clientWidth")
        assert (await page.locator("#map .router").inner_text()).startswith("Router at 127.0.0.1:")
