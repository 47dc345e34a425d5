"""Tokenizes llama.cpp's test strings with its vocabularies: the ggml-vocab-*.gguf files in its `models` folder.

The bar: each vocabulary gives the expected ids, decodes them to the text again, and keeps every control and
user-defined token whole. Only the exceptions in the support matrix are refused.
"""

import sys
from pathlib import Path

from paceline.common.types.errors import InvalidRequest
from paceline.engine.loader.gguf.header import read_header
from paceline.engine.loader.gguf.tokenizer import gguf_tokenizer_files
from paceline.engine.loader.gguf.vocabulary import TokenType
from paceline.text.codec import TextCodec

from bench.lib.arguments import base_parser
from bench.lib.report import benchmark_run

PREFIX = "ggml-vocab-"
SEPARATOR = "\n__ggml_vocab_test__\n"
# The setting for which each exception is refused.
REFUSED = {
    "bert-bge": "tokenizer.ggml.model",
    "nomic-bert-moe": "tokenizer.ggml.model",
    "aquila": "tokenizer.ggml.pre",
    "gpt-neox": "tokenizer.ggml.pre",
}


def expected_ids(path):
    """Return pairs of a text and its ids. Some vocabularies come without any."""
    inputs, outputs = Path(f"{path}.inp"), Path(f"{path}.out")
    if not inputs.exists():
        return []
    texts = inputs.read_bytes().decode().removesuffix(SEPARATOR).split(SEPARATOR)
    return list(zip(texts, (list(map(int, line.split())) for line in outputs.read_text().splitlines()), strict=True))


def check(path):
    """Return a summary and the failures."""
    try:
        metadata = read_header([path]).metadata
        codec = TextCodec(gguf_tokenizer_files(metadata))
    except InvalidRequest as error:
        is_listed = REFUSED.get(path.stem.removeprefix(PREFIX)) == error.field
        return f"refused: {error.field} is {error.got}", [] if is_listed else [str(error)]
    cases, tokens = expected_ids(path), metadata["tokenizer.ggml.tokens"]
    types = enumerate(metadata.get("tokenizer.ggml.token_type", ()))
    whole = [(tokens[i], [i]) for i, kind in types if kind in (TokenType.CONTROL, TokenType.USER_DEFINED)]
    failures = [
        f"{text!r}: expected {ids}, got {found}"
        for text, ids in cases + whole
        if (found := codec.encode(text, special=False)) != ids
    ]
    failures += [f"{text!r} decodes to {found!r}" for text, ids in cases if (found := codec.decode(ids)) != text]
    if codec.vocab_size != len(tokens):
        failures.append(f"expected {len(tokens)} tokens, got {codec.vocab_size}")
    return f"{len(cases)} strings, {len(whole)} control and user-defined tokens, {len(failures)} failures", failures


def main():
    options = base_parser(__doc__)
    options.add_argument("folder", type=Path, help="llama.cpp's `models` folder")
    with benchmark_run(options) as arguments:
        paths = sorted(arguments.folder.glob(f"{PREFIX}*.gguf"))
        if not paths:
            options.error(f"{arguments.folder} has no {PREFIX}*.gguf files")
        num_failures = 0
        for path in paths:
            summary, failures = check(path)
            print(
                f"{path.stem.removeprefix(PREFIX):16}{summary}", *(f"  {line:.300}" for line in failures[:5]), sep="\n"
            )
            num_failures += len(failures)
        print(f"{len(paths)} vocabularies; failures: {num_failures}")
    return int(arguments.check and num_failures > 0)


if __name__ == "__main__":
    sys.exit(main())
