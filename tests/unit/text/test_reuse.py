import json

from paceline.drafters.translation.spelling import Spelling
from paceline.engine.fake.tokenizer import fake_tokenizer_files
from paceline.text.codec import TextCodec, load_tokenizer
from paceline.text.output_processor import TokenBytes
from paceline.text.reuse import reusing_tokenizers
from paceline.text.token_names import token_names


def test_a_tokenizer_is_shared_only_within_the_block_and_for_equal_files():
    files = fake_tokenizer_files()
    with reusing_tokenizers():
        first, _ = load_tokenizer(files)
        assert load_tokenizer(files | {"generation_config.json": b"{}"})[0] is first
        assert load_tokenizer(files | {"tokenizer_config.json": b"{}"})[0] is not first
    assert load_tokenizer(files)[0] is not first


def test_translation_leaves_a_shared_tokenizer_unchanged():
    files = fake_tokenizer_files()
    with_prefix = json.loads(files["tokenizer.json"]) | {"normalizer": {"type": "Prepend", "prepend": "_"}}
    files = files | {"tokenizer.json": json.dumps(with_prefix).encode()}
    with reusing_tokenizers():
        spelling, codec = Spelling(files), TextCodec(files)
    assert spelling.spell(spelling.encode(b"a")) == b"a"
    assert spelling.spell(codec.encode("a", special=False)) == b"_a"


def test_reading_all_tokens_at_once_equals_decoding_each():
    tokenizer, _ = load_tokenizer(fake_tokenizer_files())
    tokenizer.add_tokens(["café", "a b", "<0x41>"])
    token_bytes = TokenBytes(tokenizer)
    assert token_bytes.all_within_text(token_names(tokenizer)) == list(
        map(token_bytes.within_text, range(tokenizer.get_vocab_size()))
    )
