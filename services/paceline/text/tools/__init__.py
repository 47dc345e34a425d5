"""Tool calling.

``formats`` is the table of each model family's format, in the terms of ``syntax``, which also writes calls.

``parser`` finds calls to the tools of a ``toolset`` in streamed output, with the primitives of ``scanner``, and
collects them in ``deltas``. Arguments come in two families:

- In brackets. ``brackets`` finds the end of a call, with ``boundaries``. ``conversion`` then turns its text into JSON,
  with ``literals`` or ``python_literals``.
- Between tags. ``tags`` turns them into JSON, with the types that ``value_types`` reads from a schema. ``tag_strings``
  finds the end of a string, with ``tag_boundaries``.

``grammar`` constrains calls to the tools' schemas, using ``argument_grammar`` where arguments are not JSON. Both build
on ``rules``. ``schemas`` relaxes schemas that need not be enforced and cannot be. ``input_grammar`` constrains a
custom tool's input, with ``lark_syntax`` and ``input_regex``.

``prompts`` renders tools, calls and results into a chat.
"""
