"""Translates the header of a file from Ollama to the one that llama.cpp's converter would have written.

The rules follow Ollama's converter, and the corrections that Ollama applies when it loads its published files. Only
what is known to be harmless is dropped, so the usual checks still refuse any other setting or tensor. Each rule tests
for its own symptom, and leaves llama.cpp's files as they are.
"""

import re
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from paceline.common.types.errors import InvalidRequest, Unsupported, quoted
from paceline.engine.loader.gguf.header import Header
from paceline.engine.loader.gguf.origin import is_from_ollama
from paceline.engine.loader.gguf.settings import TOKENIZER, Settings
from paceline.engine.loader.gguf.vocabulary import TokenType

_ARCHITECTURE = "general.architecture"
_PRE_TOKENIZER = f"{TOKENIZER}pre"
_TOKENS = f"{TOKENIZER}tokens"
_TOKEN_TYPES = f"{TOKENIZER}token_type"
_UNRECOGNISED = "default"  # the converter's name for every pre-tokenizer that it does not know
_MEDIA_TENSORS = ("v.", "a.", "mm.", "vision_tower.", "model.vision_tower.")
_MEDIA_SETTINGS = ("vision.", "audio.", "mm.", "image_token_id", "vision_start_token_id", "vision_end_token_id")
_LLAMA3_END_OF_TURN = (128009, "<|eot_id|>")
_GEMMA3_FIRST_BYTE = (238, "<0x00>")
_GEMMA3_1B_LAYERS = 26
_GEMMA3_SCALED_LAYERS = (34, 48, 62)  # 4B, 12B and 27B
_GEMMA3_SCALED_CONTEXT = 131072
_MTP_NAMES = {
    "fc": "eh_proj",
    "pre_fc_norm_embedding": "enorm",
    "pre_fc_norm_hidden": "hnorm",
    "norm": "shared_head_norm",
    "shared_head.norm": "shared_head_norm",
    "shared_head.head": "shared_head_head",
    "embed_tokens": "embed_tokens",
}


def translate(header: Header) -> Header:
    """Raises InvalidRequest or Unsupported for a layout that has no translation."""
    file = _Editor(header)
    if rules := _RULES.get(file.architecture):
        rules(file)
    is_byte_level = file.metadata.get(f"{TOKENIZER}model") == "gpt2"
    if file.is_from_ollama and is_byte_level and file.metadata.get(_PRE_TOKENIZER) == _UNRECOGNISED:
        problem = "Ollama's converter did not record how this model splits text"
        raise Unsupported(_PRE_TOKENIZER, problem=problem, hint="pass a GGUF repository of the same model")
    return Header(file.metadata, file.tensors, is_translated=file.is_from_ollama or file.tensors != header.tensors)


class _Editor:
    """A copy of a header. Settings are named without the architecture's prefix."""

    def __init__(self, header: Header) -> None:
        self.metadata = dict(header.metadata)
        self.tensors = dict(header.tensors)
        self.is_from_ollama = is_from_ollama(header.metadata) or self.has_tensor(r"(v|a|mm)\..+")

    @property
    def architecture(self) -> str:
        return str(self.metadata.get(_ARCHITECTURE))

    @property
    def settings(self) -> Settings:
        return Settings(self.metadata, self._key(""))

    def set(self, name: str, value: object) -> None:
        self.metadata[self._key(name)] = value

    def set_default(self, name: str, value: object) -> None:
        self.metadata.setdefault(self._key(name), value)

    def pop(self, name: str, default: object = None) -> Any:
        return self.metadata.pop(self._key(name), default)

    def drop(self, name: str, *, implied: object) -> None:
        """Drop a setting that llama.cpp's format lacks. Raises Unsupported unless it has the implied value."""
        self.settings.expect(name, implied)
        self.pop(name)

    def drop_media(self) -> None:
        keys = tuple(map(self._key, _MEDIA_SETTINGS))
        self.metadata = {key: value for key, value in self.metadata.items() if not key.startswith(keys)}
        self.tensors = {name: tensor for name, tensor in self.tensors.items() if not name.startswith(_MEDIA_TENSORS)}

    def rename_architecture(self, architecture: str) -> None:
        for name in self.settings.names():
            self.metadata[f"{architecture}.{name}"] = self.pop(name)
        self.metadata[_ARCHITECTURE] = architecture

    def rename_tensors(self, pattern: str, template: str) -> None:
        for match in [match for name in self.tensors if (match := re.fullmatch(pattern, name))]:
            name = match.expand(template)
            if name in self.tensors:
                problem = f"the file has both {quoted(match[0])} and {quoted(name)}, which name the same tensor"
                raise InvalidRequest("model", problem=problem, hint="convert the model again")
            self.tensors[name] = replace(self.tensors.pop(match[0]), name=name)

    def has_tensor(self, pattern: str) -> bool:
        return any(re.fullmatch(pattern, name) for name in self.tensors)

    def has_token(self, index: int, text: str) -> bool:
        tokens = self.metadata.get(_TOKENS)
        return isinstance(tokens, list) and tokens[index : index + 1] == [text]

    def name_pre_tokenizer(self, name: str) -> None:
        if self.metadata.get(_PRE_TOKENIZER) in (None, "", _UNRECOGNISED):
            self.metadata[_PRE_TOKENIZER] = name

    def _key(self, name: str) -> str:
        return f"{self.architecture}.{name}"


def _llama(file: _Editor) -> None:
    if head_dim := file.pop("attention.head_dim"):
        file.set_default("attention.key_length", head_dim)
    if file.has_token(*_LLAMA3_END_OF_TURN):
        file.name_pre_tokenizer("llama-bpe")


def _gemma3(file: _Editor) -> None:
    file.is_from_ollama |= file.settings.get("attention.layer_norm_rms_epsilon") is None
    if not file.is_from_ollama:
        return
    file.drop_media()
    file.set_default("attention.layer_norm_rms_epsilon", 1e-6)
    file.set_default("rope.freq_base", file.pop("rope.global.freq_base", 1e6))
    file.set_default("rope.freq_base_swa", file.pop("rope.local.freq_base", 1e4))
    layers = file.settings.size("block_count")
    if layers in _GEMMA3_SCALED_LAYERS or file.settings.size("context_length") >= _GEMMA3_SCALED_CONTEXT:
        file.set_default("rope.scaling.factor", 8.0)
    if layers == _GEMMA3_1B_LAYERS:  # the published file has a cap that the model lacks
        file.pop("final_logit_softcapping")
    tokens = file.metadata.get(_TOKENS)
    if isinstance(tokens, list) and (embedding := file.tensors.get("token_embd.weight")):
        file.metadata[_TOKENS] = tokens[: embedding.shape[0]]  # the image token may have no row
    if file.has_token(*_GEMMA3_FIRST_BYTE) and isinstance(file.metadata.get(_TOKEN_TYPES), list):
        _restore_user_defined_tokens(file)


def _restore_user_defined_tokens(file: _Editor) -> None:
    """The converter marks Gemma 3's HTML tags and runs of whitespace as ordinary tokens, which would be split."""
    tokens = list(file.metadata[_TOKENS])
    types = list(file.metadata[_TOKEN_TYPES])
    for index, (text, kind) in enumerate(zip(tokens, types, strict=False)):
        if kind == TokenType.NORMAL and (index < _GEMMA3_FIRST_BYTE[0] or not text.strip("\t")):
            tokens[index] = text.replace("▁", " ")
            types[index] = TokenType.USER_DEFINED
    file.metadata |= {_TOKENS: tokens, _TOKEN_TYPES: types}


def _gemma4(file: _Editor) -> None:
    file.drop_media()
    file.rename_tensors(r"(blk\.\d+)\.ffn_gate_inp\.per_expert_scale", r"\1.ffn_down_exps.scale")
    if file.metadata.get(f"{TOKENIZER}model") == "llama" and f"{TOKENIZER}merges" in file.metadata:
        file.metadata[f"{TOKENIZER}model"] = "gemma4"  # its scores are only the tokens' ids


def _gpt_oss(file: _Editor) -> None:
    if file.has_tensor(r".+\.ffn_gate_up_exps\..+"):  # llama.cpp's tensor of this name has two halves
        raise Unsupported("model", problem="this early gpt-oss file interleaves its experts' projections")
    file.rename_architecture("gpt-oss")
    if file.settings.get("expert_feed_forward_length") is None:
        file.set("expert_feed_forward_length", file.settings.size("feed_forward_length"))
    file.set_default("rope.scaling.type", "yarn")
    file.name_pre_tokenizer("gpt-4o")
    file.rename_tensors(r"(blk\.\d+)\.attn_out\.(\w+)", r"\1.attn_output.\2")
    file.rename_tensors(r"blk\.\d+\.attn_sinks", r"\g<0>.weight")
    file.rename_tensors(r"(blk\.\d+)\.ffn_norm\.weight", r"\1.post_attention_norm.weight")


def _lfm2(file: _Editor) -> None:
    if not file.is_from_ollama and "output_norm.weight" not in file.tensors:
        return
    file.rename_tensors(r"output_norm\.weight", "token_embd_norm.weight")
    file.name_pre_tokenizer("lfm2")
    if gate := file.tensors.get("blk.0.ffn_gate.weight"):  # some files state the width before LFM2 adjusts it
        file.set("feed_forward_length", gate.shape[0])


def _qwen35(file: _Editor) -> None:
    file.drop_media()
    if file.architecture == "qwen35moe" and file.has_tensor(r".+\.ssm_ba\.weight"):
        # The converter labels Qwen3-Next and its tokenizer as Qwen3.5's.
        file.rename_architecture("qwen3next")
        file.metadata[_PRE_TOKENIZER] = "qwen2"
    file.drop("ssm.v_head_reordered", implied=file.architecture != "qwen3next")
    file.drop("norm_top_k_prob", implied=True)
    for name in ("mrope_sections", "rope.mrope_section", "rope.mrope_interleaved"):
        file.pop(name)  # they divide the frequencies among axes that are equal for text
    file.rename_tensors(r"blk\.\d+\.ssm_dt", r"\g<0>.bias")
    kv_heads = file.settings.get("attention.head_count_kv")
    if file.has_tensor(r"mtp\..+"):
        _append_mtp_head(file)
    if isinstance(kv_heads, list) and 0 in kv_heads:
        is_recurrent = [not heads for heads in kv_heads]
        if file.settings.size("block_count") == len(kv_heads) + 1:
            is_recurrent.append(False)  # the head
        file.set("attention.recurrent_layers", is_recurrent)
        file.set("attention.head_count_kv", [heads for heads in kv_heads if heads])


def _append_mtp_head(file: _Editor) -> None:
    """llama.cpp stores the head as one more layer. Ollama keeps it under ``mtp.``."""
    layer = file.settings.size("block_count") - file.settings.number("nextn_predict_layers", 0)
    for name, tensor in file.tensors.items():
        # The converter finds norms by this suffix, so it misses the three outside the head's layer.
        if name.startswith("mtp.") and not name.endswith("_norm.weight"):
            file.tensors[name] = replace(tensor, lacks_unit_offset=True)
    experts = r"mtp\.layers\.0\.mlp\.experts\.(\d+)\.(gate|up|down)_proj\.weight"
    file.rename_tensors(experts, rf"blk.{layer}.ffn_\2_exps.weight[\1]")
    file.rename_tensors(r"mtp\.layers\.0\.(.+)", rf"blk.{layer}.\1")
    for stored, name in _MTP_NAMES.items():
        file.rename_tensors(re.escape(f"mtp.{stored}.weight"), f"blk.{layer}.nextn.{name}.weight")
    file.set("block_count", layer + 1)
    file.set("nextn_predict_layers", 1)


_RULES: dict[str, Callable[[_Editor], None]] = {
    "llama": _llama,
    "gemma3": _gemma3,
    "gemma4": _gemma4,
    "gptoss": _gpt_oss,
    "lfm2": _lfm2,
    "qwen35": _qwen35,
    "qwen35moe": _qwen35,
    "qwen3next": _qwen35,
}
