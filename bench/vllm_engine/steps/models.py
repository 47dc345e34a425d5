"""The sizes of well-known models in bf16, from their published configurations."""

from paceline.engine.loader.footprint import Footprint

_LLAMA_VOCAB = 128256
_QWEN_VOCAB = 151936


def _dense(millions: int, *, layers: int, hidden: int, key_width: int, vocab_size: int, is_tied: bool) -> Footprint:
    parameters = millions * 10**6
    return Footprint(
        weights=2 * parameters,
        kv_per_token=4 * layers * key_width,
        features_per_token=2 * hidden,
        layers=layers,
        parameters=parameters,
        vocab_size=vocab_size,
        embedding_share=0.0 if is_tied else vocab_size * hidden / parameters,
    )


LLAMA_1B = _dense(1236, layers=16, hidden=2048, key_width=512, vocab_size=_LLAMA_VOCAB, is_tied=True)
LLAMA_8B = _dense(8030, layers=32, hidden=4096, key_width=1024, vocab_size=_LLAMA_VOCAB, is_tied=False)
LLAMA_70B = _dense(70554, layers=80, hidden=8192, key_width=1024, vocab_size=_LLAMA_VOCAB, is_tied=False)
QWEN3_600M = _dense(596, layers=28, hidden=1024, key_width=1024, vocab_size=_QWEN_VOCAB, is_tied=True)
QWEN3_8B = _dense(8191, layers=36, hidden=4096, key_width=1024, vocab_size=_QWEN_VOCAB, is_tied=False)
QWEN3_32B = _dense(32762, layers=64, hidden=5120, key_width=1024, vocab_size=_QWEN_VOCAB, is_tied=False)
