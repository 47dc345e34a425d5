"""Tool calling.

``formats`` is the table of each model family's format, in the terms of ``syntax``, which also writes calls.

``parser`` finds calls in streamed output, with the primitives of ``scanner``. ``literals`` and ``tags`` convert their
arguments to JSON, with the types that ``value_types`` reads from a schema.

``grammar`` constrains calls to the tools' schemas, using ``argument_grammar`` where arguments are not JSON. Both build
on ``rules``. ``schemas`` relaxes schemas that need not be enforced and cannot be.

``prompts`` renders tools, calls and results into a chat.
"""
