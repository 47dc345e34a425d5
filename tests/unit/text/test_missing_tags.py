"""A missing tag never merges two arguments or two calls."""

import pytest
from paceline.text.tools.formats import FORMATS
from paceline.text.tools.scanner import MAX_TEXT_CHARS
from paceline.text.tools.syntax import Tags, fill

from tests.unit.text.tool_damage import join, read, render, value_of

STRING = {"type": "string"}
TOOLS = {"write": {"properties": {"path": STRING, "content": STRING}}, "ls": {"properties": {"path": STRING}}}
WRITE = {"path": "a.py", "content": "print(1)"}
LS = {"path": "src"}
TAGGED = [family for family, entry in FORMATS.items() if isinstance(entry.layouts[0].arguments, Tags)]
every_family = pytest.mark.parametrize("family", TAGGED)


def parse(family, text, tools=TOOLS, **options):
    """Return each call's arguments, or None if they are not valid."""
    result = read(family, [text], tools, **options)
    pieces = [text[start : start + 3] for start in range(0, len(text), 3)]
    assert read(family, pieces, tools, **options) == result, "in pieces"
    return [value_of(arguments) for _, arguments in result.calls]


def tags_of(family, key):
    """Return the layout, and a string's opening and closing tags with their padding."""
    layout = FORMATS[family].layouts[0]
    tags = layout.arguments
    opening = fill(tags.opening, key=key, type=tags.labels.get("string"))
    return layout, opening + tags.padding, tags.padding + fill(tags.closing, key=key)


@every_family
@pytest.mark.parametrize("tools", [TOOLS, {"write": {}, "ls": {}}], ids=["declared", "untyped"])
@pytest.mark.parametrize("key", WRITE)
def test_a_value_without_its_closing_tag_ends_at_the_next_tag(family, tools, key):
    layout, _, closing = tags_of(family, key)
    damaged = render(layout, "write", WRITE).replace(WRITE[key] + closing, WRITE[key])
    assert parse(family, join(layout, [damaged]), tools) == [WRITE]
    assert parse(family, join(layout, [damaged]) + "\nDone.", tools) == [WRITE]
    assert parse(family, join(layout, [damaged, render(layout, "ls", LS), damaged]), tools) == [WRITE, LS, WRITE]


@every_family
def test_a_long_value_may_follow_a_missing_closing_tag(family):
    layout, _, closing = tags_of(family, "path")
    arguments = WRITE | {"content": "x" * 2 * MAX_TEXT_CHARS}
    damaged = render(layout, "write", arguments).replace("a.py" + closing, "a.py")
    assert parse(family, join(layout, [damaged])) in ([arguments], [None] if layout.arguments.item else [])


@every_family
@pytest.mark.parametrize("key", WRITE)
def test_a_value_without_its_opening_tag_joins_no_other(family, key):
    layout, opening, _ = tags_of(family, key)
    damaged, other = render(layout, "write", WRITE).replace(opening, ""), render(layout, "ls", LS)
    assert [value for value in parse(family, join(layout, [other, damaged, other])) if value] == [LS, LS]


@every_family
def test_a_call_without_its_end_stops_at_the_next(family):
    layout, _, closing = tags_of(family, "content")
    call, other = render(layout, "write", WRITE), render(layout, "ls", LS)
    closed = call[: call.rindex(closing) + len(closing)]
    assert parse(family, join(layout, [closed, other])) == [WRITE, LS]
    assert parse(family, join(layout, [closed.removesuffix(closing), other])) == [None, LS]


@every_family
def test_a_repeated_argument_is_passed_on_as_written(family):
    layout = FORMATS[family].layouts[0]
    text = join(layout, [render(layout, "write", WRITE).replace("content", "path")])
    ((_, arguments),) = read(family, [text], TOOLS).calls
    assert value_of(arguments) is None
    assert arguments in text
    assert all(value in arguments for value in WRITE.values())


@every_family
def test_later_tags_show_that_an_opening_tag_is_quoted(family):
    layout, opening, closing = tags_of(family, "content")
    whole_call = join(layout, [render(layout, "write", WRITE)])
    for arguments in (
        {"path": f"See:\n{opening}x{closing}\nabove"},
        {"path": f"See:\n{whole_call}\n{whole_call}", "content": "y"},
        *([] if layout.arguments.item else [{"path": f"See:\n{opening}x", "content": "y"}]),
    ):
        text = join(layout, [render(layout, "write", arguments), render(layout, "ls", LS)])
        assert parse(family, text) == [arguments, LS]


@every_family
def test_a_value_that_quotes_a_call_is_not_complete_when_it_is_cut_off(family):
    layout = FORMATS[family].layouts[0]
    quoted = join(layout, [render(layout, "ls", LS)])
    text = join(layout, [render(layout, "write", {"content": f"See:\n{quoted}\nand more §"})]).partition("§")[0]
    assert parse(family, text, ended_turn=False) == [None]


@pytest.mark.parametrize(
    "content",
    [
        "Use <parameter=path> for it.",
        "a\n<parameter=other>\nb",
        '<parameter name="a">\n  1\n</parameter>\n<more/>',
        "<function>\n</function>\n" + "x" * 2 * MAX_TEXT_CHARS,
        "<tool_call>\n<function=ls>\n<parameter=path>\nsrc\n</parameter>\n</function>\n</tool_call>"
        + "x" * 2 * MAX_TEXT_CHARS,
    ],
    ids=["within a line", "undeclared", "xml", "long xml", "long after a call"],
)
def test_text_that_resembles_tags_is_kept(content):
    layout = FORMATS["qwen3_coder"].layouts[0]
    assert parse("qwen3_coder", render(layout, "write", {"content": content})) == [{"content": content}]


def test_a_blank_line_in_place_of_a_closing_tag_is_not_guessed_at():
    text = "<tool_call>\n<function=write>\n<parameter=content>\nx\n\n</function>\n</tool_call>"
    assert parse("qwen3_coder", text) == [None]


@pytest.mark.parametrize("content", ["a\n<parameter=path>\nb", "a\n</parameter>\nb"])
def test_no_tag_is_missing_from_a_call_that_a_grammar_constrains(content):
    text = render(FORMATS["qwen3_coder"].layouts[0], "write", {"content": content})
    assert parse("qwen3_coder", text) != [{"content": content}]
    assert parse("qwen3_coder", text, enforced={"write"}) == [{"content": content}]


def test_an_unclosed_string_in_a_long_array_does_not_swallow_the_next_call():
    layout, tools = FORMATS["glm"].layouts[0], TOOLS | {"f": {"properties": {"a": {"type": "array"}}}}
    damaged = render(layout, "f", {"a": ["x" * 999]}).replace('"]', "]")
    assert parse("glm", join(layout, [damaged, render(layout, "ls", LS)]), tools) == [None, LS]
