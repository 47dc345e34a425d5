"""SmolVLM-500M reads pictures as it does in transformers, through each kind of client."""

import base64
import subprocess
import sys

import httpx
import openai
import pytest
import torch
from PIL import Image

from bench.lib.checkout import paceline_up
from bench.lib.machine import ROOT
from bench.lib.pictures import file_of, sign
from bench.serving.vision import MODEL, Reference
from tests.e2e.browser import blank_page, chromium, paste_file
from tests.e2e.test_web_page import set_option
from tests.models.vision_kit import as_request, for_template, user
from tests.support.waiting import PATIENCE_S

pytestmark = [pytest.mark.real_models, pytest.mark.e2e]

STOP, MILK = sign("STOP", "red"), sign("MILK", "blue")
WORD = "What word is written in the image?"
CHATS = {
    "one image": [user(STOP, WORD)],
    "two images": [user(STOP, MILK, "What word is written in the second image?")],
    "an earlier image": [
        user(STOP, WORD),
        {"role": "assistant", "content": [{"type": "text", "text": "Stop."}]},
        user("What colour is the background?"),
    ],
}
NUM_TOKENS = 16


@pytest.fixture(scope="module")
def cluster():
    with paceline_up(ROOT, [MODEL], subcommand="serve") as cluster:
        yield cluster


@pytest.fixture(scope="module")
def reference():
    return Reference()


@pytest.mark.parametrize("name", CHATS)
def test_the_prompt_and_the_greedy_answer_are_transformers(cluster, reference, name):
    messages = CHATS[name]
    images = [part for message in messages for part in message["content"] if isinstance(part, Image.Image)]
    text = reference.processor.apply_chat_template(list(map(for_template, messages)), add_generation_prompt=True)
    inputs = reference.processor(text=text, images=images, return_tensors="pt")
    with torch.inference_mode():
        expected = reference.model.generate(**inputs, do_sample=False, max_new_tokens=NUM_TOKENS)[0].tolist()
    body = {"messages": as_request(messages), "temperature": 0, "max_tokens": NUM_TOKENS, "return_token_ids": True}
    url = f"{cluster.addresses['http']}/v1/chat/completions"
    answer = httpx.post(url, json=body, timeout=PATIENCE_S, trust_env=False).json()
    assert answer["prompt_token_ids"] == inputs.input_ids[0].tolist()
    assert answer["prompt_token_ids"] + answer["choices"][0]["token_ids"] == expected


def test_the_openai_client(cluster):
    with openai.OpenAI(base_url=f"{cluster.addresses['http']}/v1", api_key="none") as client:
        model = client.models.list().data[0].id
        answer = client.chat.completions.create(model=model, messages=as_request([user(STOP, WORD)]), temperature=0)
    assert "stop" in answer.choices[0].message.content.lower()


def test_the_anthropic_client(cluster):
    import anthropic  # only `make real-models` installs it

    source = {"type": "base64", "media_type": "image/png", "data": base64.b64encode(file_of(STOP)).decode()}
    with anthropic.Anthropic(base_url=cluster.addresses["http"], api_key="none") as client:
        answer = client.messages.create(
            model=MODEL,
            messages=[user({"type": "image", "source": source}, WORD)],
            max_tokens=NUM_TOKENS,
            extra_body={"temperature": 0},
        )
    assert "stop" in answer.content[0].text.lower()


def test_the_command_line(cluster, tmp_path):
    STOP.save(tmp_path / "sign.png")
    command = ["generate", "--address", cluster.addresses["grpc"], "--temperature=0", "--image=sign.png", WORD]
    output = subprocess.check_output([sys.executable, "-m", "paceline.cli.main", *command], cwd=tmp_path, text=True)
    assert "stop" in output.lower()


async def test_a_picture_pasted_into_the_page(cluster):
    url, errors = cluster.addresses["http"], []
    async with chromium() as browser, blank_page(browser, errors, lambda one: one.url.startswith(url)) as page:
        await page.goto(url)
        await page.locator("#attach").wait_for()  # the page knows that the model takes images
        await set_option(page, "Temperature", "0")
        await paste_file(page, file_of(STOP))
        await page.get_by_title("Remove this image").wait_for()
        await page.get_by_label("Message").fill(WORD)
        await page.get_by_role("button", name="Send").click()
        assert "stop" in (await page.locator("[aria-busy=false] .text").text_content()).lower()
    assert not errors
