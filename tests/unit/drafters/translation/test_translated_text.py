"""Text crosses between random vocabularies unchanged, and chats get the draft model's own markers."""

import json
import random
from itertools import product

import pytest
from paceline.drafters.translation.context import OPEN_TOKENS, DraftContext
from paceline.drafters.translation.output import Decision, TargetTokens
from paceline.drafters.translation.spelling import Spelling
from paceline.drafters.translation.translator import Translator
from paceline.text.codec import TextCodec

from tests.unit.draft.draft_kit import session
from tests.unit.drafters.translation.kit import CHATML, KINDS, random_text, tokenizer_files

TEMPLATES = {
    "chatml": (CHATML, ("<|im_start|>", "<|im_end|>")),
    "thinking off": (CHATML + "{{ '<think>\n\n</think>\n\n' }}", ("<|im_start|>", "<|im_end|>")),
    "default system message": (
        "{% if messages[0].role != 'system' %}<|im_start|>system\nYou are T.\n\nThink.<|im_end|>\n{% endif %}" + CHATML,
        ("<|im_start|>", "<|im_end|>"),
    ),
    "headers": (
        "<bos>{% for m in messages %}<h>{{ m.role }}</h>\n\n{{ m.content }}<eot>{% endfor %}<h>assistant</h>\n\n\n",
        ("<bos>", "<h>", "</h>", "<eot>"),
    ),
    "brackets": (
        (
            "<s>{% for m in messages %}{{ {'system': '[SYS]%s[/SYS]', 'user': '[INST]%s[/INST]', 'assistant': '%s</s>'}"
            "[m.role].replace('%s', m.content) }}{% endfor %}"
        ),
        ("<s>", "[SYS]", "[/SYS]", "[INST]", "[/INST]", "</s>"),
    ),
}
TURNS = [("system", "Be brief."), ("user", "Hi 你好"), ("assistant", "Hello."), ("user", "Count:\n 1")]
CHAT = [{"role": role, "content": content} for role, content in TURNS]


def chat_files(kind, name):
    template, special = TEMPLATES[name]
    return tokenizer_files(kind, merges=20, template=template, special=special)


@pytest.mark.parametrize("kind", KINDS)
def test_any_bytes_are_spelled_exactly(kind):
    spelling, rng = Spelling(tokenizer_files(kind)), random.Random(0)
    for _ in range(200):
        text = random_text(rng, 8).encode()[rng.randrange(6) : -rng.randrange(1, 6)]
        for data in (text, rng.randbytes(6)):
            assert spelling.spell(spelling.encode_exactly(data)) == data


def test_a_draft_ends_where_the_target_would_normalise_it():
    files = tokenizer_files("gpt2")
    lowercase = json.loads(files["tokenizer.json"]) | {"normalizer": {"type": "Lowercase"}}
    spelling = Spelling(files | {"tokenizer.json": json.dumps(lowercase).encode()})
    assert spelling.spell(spelling.encode_exactly(b"the cat.Return")) == b"the cat."


@pytest.mark.parametrize(("seed", "kinds"), list(enumerate(product(KINDS, KINDS))))
def test_the_context_spells_the_committed_text_and_only_its_end_changes(seed, kinds):
    rng = random.Random(seed)
    translator = Translator(tokenizer_files(kinds[0], seed), tokenizer_files(kinds[1], seed + 100))
    text = random_text(rng, 100) + " " * 90 + "7" * 90 + "世" * 40
    noise = rng.choices(range(len(translator.target.pieces) + 5), k=60)  # invalid UTF-8, special and unused ids
    source = session(tokens=translator.target.encode(text.encode()) + noise, prompt_len=3)
    context, base_len = DraftContext(translator, source, 10_000), 3
    while base_len <= len(source.tokens):
        view, final = context.session, context.session.tokens[: context.num_final]
        context.update(base_len)
        tokens, committed = context.session.tokens, translator.target.spell(source.tokens[:base_len])
        spelled = translator.draft.spell(tokens) + context.remainder
        assert committed == spelled
        assert len(tokens) - context.num_final <= OPEN_TOKENS + 3
        assert context.session is not view or tokens[: len(final)] == final
        base_len += rng.randrange(7)


def test_a_huge_prompt_keeps_both_ends_and_a_stable_prefix():
    translator = Translator(tokenizer_files("gpt2"), tokenizer_files("llama3"))
    text = random_text(random.Random(0), 2000).encode()
    prompts = (translator.draft_prompt(translator.target.encode(text + end), 64) for end in (b"", b" the cat"))
    first, second = map(translator.draft.spell, prompts)
    assert len(first) < len(text) // 4
    assert (first[:30], first[-300:]) == (text[:30], text[-300:])
    assert second == first + b" the cat"


def test_a_round_may_start_before_text_that_was_already_translated():
    translator = Translator(tokenizer_files("gpt2"), tokenizer_files("llama3", merges=0))
    context = DraftContext(translator, session(tokens=translator.target.encode(b"a b c d e f g h"), prompt_len=1), 99)
    context.update(15)
    context.update(3)
    assert translator.draft.spell(context.session.tokens) + context.remainder == b"a b"


def test_a_merged_token_has_the_probability_of_all_its_parts():
    target = Spelling(tokenizer_files("llama3", corpus="x,123,124"))
    output, ids = TargetTokens(target), target.ids
    assert output.extend(b",", Decision(0, 0.9, {})) == 0
    assert output.extend(b"12", Decision(1, 0.5, {})) == 1
    assert output.extend(b"3", Decision(2, 0.8, {ids[b"124"]: 0.2})) == 1
    assert (output.tokens[0], output.confidence(0)) == (ids[b","], 0.9)
    assert (output.tokens[1], output.confidence(1)) == (ids[b"123"], 0.4)


@pytest.mark.parametrize("target", TEMPLATES)
@pytest.mark.parametrize("draft", ["chatml", "headers", "brackets"])
def test_a_chat_is_rendered_with_the_draft_models_template(draft, target):
    draft_files, target_files = chat_files("metaspace", draft), chat_files("llama3", target)
    translator, codec = Translator(draft_files, target_files), TextCodec(target_files)
    for messages in (CHAT, CHAT[1:], CHAT[1:2]):
        prompt = translator.draft_prompt(codec.encode(codec.render_chat(messages) + "So"), 1000)
        assert translator.draft.spell(prompt).decode() == TextCodec(draft_files).render_chat(messages) + "So"
        assert prompt[0] in translator.draft.special
    assert translator.first_target_tokens[translator.draft.eos[0]] == translator.target.eos[0]


def test_a_base_model_reads_a_chat_as_a_dialogue():
    files = chat_files("llama3", "headers")
    translator, codec = Translator(tokenizer_files("gpt2", template=""), files), TextCodec(files)
    prompt = translator.draft_prompt(codec.encode(codec.render_chat(CHAT[:2])), 1000)
    assert translator.draft.spell(prompt).decode() == "System:\nBe brief.\n\nUser:\nHi 你好\n\nAssistant:\n"


def test_special_tokens_are_renamed_or_dropped():
    translator = Translator(chat_files("gpt2", "chatml"), chat_files("llama3", "headers"))
    assert translator.draft_text(translator.target.encode(b"a<h>b<eot>")) == b"ab<|im_end|>"
