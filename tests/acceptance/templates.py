"""Renders generated conversations with every chat template in a folder, such as llama.cpp's models/templates.

Bars: every piece of text but reasoning reaches the prompt, or the refusal names a message. A conversation that
transformers renders whole gives the same prompt, if each call is followed by its result. Templates for chat refuse at
most 1 % of the conversations.
"""

import json
import re
import sys
from collections import Counter

from paceline.common.types.errors import InvalidRequest
from paceline.common.types.requests import Toolbox
from paceline.text.chat import ChatTemplate
from paceline.text.tools.formats import JSON
from transformers.utils.chat_template_utils import render_jinja_template

from bench.lib.arguments import SampleSize, base_parser
from bench.lib.report import benchmark_run
from tests.acceptance.conversations import Chat
from tests.acceptance.template_files import add_template_folder

SPECIAL = {"bos_token": "<s>", "eos_token": "</s>"}
MAX_REFUSED = 0.01
OUTCOMES = ("unchanged", "adapted", "refused", "failed")
_TIME = re.compile(r"\d\d:\d\d(:\d\d)?")  # some templates print the clock


def load(source):
    return ChatTemplate({"chat_template.jinja": source.encode()}, SPECIAL)


def reference_prompts(source, chat):
    """Yield the whole prompts that transformers gives, with the content of a bare call absent and with it empty."""
    for no_content in ({}, {"content": ""}):
        try:
            messages = list(_for_transformers(chat.messages, no_content))
            (prompt,), _ = render_jinja_template(
                [messages], chat.tools or None, chat_template=source, add_generation_prompt=True,
                **SPECIAL, **chat.kwargs,
            )  # fmt: skip
        except Exception:  # noqa: BLE001 - any error is a rejection
            continue
        if not chat.faults(prompt):
            yield _TIME.sub("", prompt)


def _for_transformers(messages, no_content):
    names = {}
    for message in json.loads(json.dumps(messages)):
        message["content"] = message["content"] or ""
        for call in message.get("tool_calls", ()):
            names[call["id"]] = call["function"]["name"]
            call["function"]["arguments"] = json.loads(call["function"]["arguments"] or "{}")
        if "tool_calls" in message and not message["content"]:
            del message["content"]
        if message.get("tool_call_id") in names:
            message["name"] = names[message["tool_call_id"]]
        if "reasoning_content" in message:
            message["thinking"] = message["reasoning_content"]
        yield no_content | message


def _has_results_in_order(messages):
    expected = []
    for message in messages:
        expected += [None] * (message["role"] != "tool") + [call["id"] for call in message.get("tool_calls", ())]
    has_calls = any(expected)
    return not has_calls or expected == [message.get("tool_call_id") for message in messages]


def check(template, chat):
    """Return the outcome, and the reason for a refusal or failure."""
    try:
        prompt = template.render(chat.messages, Toolbox(json.dumps(chat.tools), template.tool_format), chat.kwargs)
    except InvalidRequest as error:
        return "refused" if re.fullmatch(r"messages\.\d+", error.field) else "failed", str(error)
    if faults := chat.faults(prompt):
        return "failed", f"lost or garbled: {faults}"
    uses_tools = chat.tools or any("tool_calls" in message or message["role"] == "tool" for message in chat.messages)
    if uses_tools and template.tool_format == JSON:  # the generic format replaces the template's own
        return "adapted", ""
    outcome = "adapted", ""
    if not _has_results_in_order(chat.messages):
        return outcome
    for reference in reference_prompts(template.source, chat):
        if reference == _TIME.sub("", prompt):
            return "unchanged", ""
        outcome = "failed", "differs from transformers"
    return outcome


def why_not_for_chat(template):
    try:
        template.render([{"role": role, "content": "Hi"} for role in ("user", "assistant", "user")])
    except InvalidRequest as error:
        return str(error)
    return ""


def main():
    options = base_parser(__doc__)
    add_template_folder(options)
    options.add_argument("--conversations", type=int, default=SampleSize(200, 40), help="per template (%(default)s)")
    with benchmark_run(options) as arguments:
        chats = list(map(Chat, range(arguments.conversations)))
        totals, notes, num_failed, num_for_chat = Counter(), [], 0, 0
        print(f"{'template':52}", *(f"{outcome:>9}" for outcome in OUTCOMES))
        for path in arguments.templates:
            template = load(path.read_text(encoding="utf-8"))
            results = [check(template, chat) for chat in chats] if template.source else []
            counts = Counter(outcome for outcome, _ in results)
            num_failed += counts["failed"]
            print(f"{path.stem:52}", *(f"{counts[outcome]:9}" for outcome in OUTCOMES))
            if unfit := why_not_for_chat(template):
                notes.append(f"{path.stem} cannot render a plain dialogue: {unfit}")
            else:
                totals += counts
                num_for_chat += 1
            notes += [
                f"{path.stem}, seed {seed}: {reason}"
                for seed, (outcome, reason) in enumerate(results)
                if outcome == "failed" or (reason and not unfit)
            ][:3]
        print(f"{f'all {num_for_chat} templates for chat':52}", *(f"{totals[outcome]:9}" for outcome in OUTCOMES))
        print(*notes, f"failures: {num_failed}", sep="\n")
    return int(arguments.check and (num_failed > 0 or totals["refused"] > MAX_REFUSED * totals.total()))


if __name__ == "__main__":
    sys.exit(main())
