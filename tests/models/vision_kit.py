"""Tiny models that read images, saved as their publishers save them, and what transformers makes of a chat."""

import json
import random
from dataclasses import dataclass
from pathlib import Path

import torch
import transformers
from paceline.engine.fake.tokenizer import IM_END, fake_tokenizer_files
from PIL import Image
from safetensors.torch import load_file, save_file
from tokenizers import Tokenizer
from transformers.models.idefics3.image_processing_pil_idefics3 import Idefics3ImageProcessorPil
from transformers.models.qwen2_vl.image_processing_pil_qwen2_vl import Qwen2VLImageProcessorPil
from transformers.utils import is_torchvision_available

from bench.lib.pictures import image_part

WIDTH = 128
TEXT = {
    "vocab_size": 320, "hidden_size": WIDTH, "intermediate_size": 128, "num_hidden_layers": 2, "num_attention_heads": 4,
    "num_key_value_heads": 2, "head_dim": 32, "max_position_embeddings": 8192, "initializer_range": 0.15,
    "bos_token_id": None, "eos_token_id": IM_END, "pad_token_id": None,
}  # fmt: skip
_TEMPLATE = (
    "{% for message in messages %}<|im_start|>{{ message.role }}\n{% if message.content is string %}"
    "{{ message.content }}{% else %}{% for part in message.content %}{% if part.type == 'image' %}PLACEHOLDER"
    "{% else %}{{ part.text }}{% endif %}{% endfor %}{% endif %}<|im_end|>\n{% endfor %}<|im_start|>assistant\n"
)
QWEN_PLACEHOLDER = "<|vision_start|><|image_pad|><|vision_end|>"


def noise(seed, size=(96, 64)):
    return Image.frombytes("RGB", size, random.Random(seed).randbytes(3 * size[0] * size[1]))


def user(*parts):
    return {"role": "user", "content": [{"type": "text", "text": p} if isinstance(p, str) else p for p in parts]}


def as_request(messages):
    """Return messages, whose parts may be Pillow images, as a client sends them."""

    def encoded(content):
        return [image_part(part) if isinstance(part, Image.Image) else part for part in content]

    return [one if isinstance(one["content"], str) else one | {"content": encoded(one["content"])} for one in messages]


@dataclass
class TinyVision:
    folder: Path
    model: transformers.PreTrainedModel
    placeholder: str

    def inputs(self, messages):
        parts = [part for message in messages for part in message["content"]]
        images = [part for part in parts if isinstance(part, Image.Image)]
        tokenizer = transformers.AutoTokenizer.from_pretrained(self.folder)
        text = tokenizer.apply_chat_template(list(map(for_template, messages)), tokenize=False)
        if not images:
            return dict(tokenizer(text, return_tensors="pt"))
        if self.placeholder != QWEN_PLACEHOLDER:
            # Beside vLLM, this is the torchvision version, which scales slightly differently.
            kind = transformers.Idefics3ImageProcessor if is_torchvision_available() else Idefics3ImageProcessorPil
            processor = transformers.Idefics3Processor(kind.from_pretrained(self.folder), tokenizer, image_seq_len=4)
            return dict(processor(text=text, images=[images], return_tensors="pt"))
        # Qwen's combined processor would need torchvision, for videos.
        inputs = dict(Qwen2VLImageProcessorPil.from_pretrained(self.folder)(images=images, return_tensors="pt"))
        for grid in inputs["image_grid_thw"]:
            text = text.replace("<|image_pad|>", "\0" * (int(grid.prod()) // 4), 1)
        ids = tokenizer(text.replace("\0", "<|image_pad|>"), return_tensors="pt").input_ids
        return inputs | {"input_ids": ids, "mm_token_type_ids": (ids == self.model.config.image_token_id).int()}

    @torch.inference_mode()
    def greedy(self, messages, count):
        """Return the prompt, the next tokens whatever they are, and their log probabilities."""
        inputs = self.inputs(messages)
        inputs.pop("attention_mask", None)
        prompt, tokens, logprobs = inputs["input_ids"][0].tolist(), [], []
        for _ in range(count):
            best = self.model(**inputs, use_cache=False).logits[0, -1].log_softmax(-1).max(-1)
            tokens.append(int(best.indices))
            logprobs.append(float(best.values))
            inputs["input_ids"] = torch.tensor([prompt + tokens])
            if "mm_token_type_ids" in inputs:
                inputs["mm_token_type_ids"] = torch.nn.functional.pad(inputs["mm_token_type_ids"], (0, 1))
        return prompt, tokens, logprobs


def for_template(message):
    if isinstance(message["content"], str):
        return message
    return message | {"content": [{"type": "image"} if isinstance(p, Image.Image) else p for p in message["content"]]}


def save_smolvlm(folder, *, damping=1.0):
    grid = [f"<row_{row}_col_{column}>" for row in range(1, 7) for column in range(1, 7)]
    ids = _save_tokenizer(
        folder, "<image>", ["<image>", "<fake_token_around_image>", "<global-img>", *grid, "<end_of_utterance>"]
    )
    vision = {"hidden_size": 64, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.Idefics3Config(
        text_config=TEXT | {"model_type": "llama"},
        vision_config=vision | {"image_size": 32, "patch_size": 8, "initializer_range": 0.15},
        image_token_id=ids["<image>"],
        scale_factor=2,
        pad_token_id=None,
    )
    processor = Idefics3ImageProcessorPil(size={"longest_edge": 96}, max_image_size={"longest_edge": 32})
    (folder / "processor_config.json").write_text(json.dumps({"image_seq_len": 4}))
    return _save(folder, config, processor, "Idefics3Processor", "<image>", damping=damping)


def save_qwen(folder, *, damping=1.0):
    """It has an MTP head, whose drafts are often right if ``damping`` weakens the layers."""
    names = ("vision_start", "image_pad", "vision_end", "video_pad")
    start, image, end, video = _save_tokenizer(folder, QWEN_PLACEHOLDER, [f"<|{name}|>" for name in names]).values()
    rope = {"rope_type": "default", "rope_theta": 100.0, "partial_rotary_factor": 0.5, "mrope_section": [3, 3, 2]}
    text = TEXT | {
        "layer_types": ["linear_attention", "full_attention"], "linear_num_key_heads": 1, "linear_num_value_heads": 2,
        "linear_key_head_dim": 16, "linear_value_head_dim": 16, "mtp_num_hidden_layers": 1,
        "rope_parameters": rope | {"mrope_interleaved": True},
    }  # fmt: skip
    vision = {"hidden_size": 64, "intermediate_size": 32, "depth": 1, "num_heads": 2, "num_position_embeddings": 16}
    config = transformers.Qwen3_5Config(
        text_config=text,
        vision_config=vision | {"out_hidden_size": WIDTH, "patch_size": 8, "initializer_range": 0.15},
        image_token_id=image,
        video_token_id=video,
        vision_start_token_id=start,
        vision_end_token_id=end,
    )
    processor = Qwen2VLImageProcessorPil(size={"shortest_edge": 1024, "longest_edge": 1 << 20}, patch_size=8)
    tiny = _save(folder, config, processor, "Qwen3VLProcessor", QWEN_PLACEHOLDER, damping=damping)
    weights, last = load_file(folder / "model.safetensors"), "model.language_model.layers.1."
    weights |= {name.replace(last, "mtp.layers.0."): value.clone() for name, value in weights.items() if last in name}
    norms = ("pre_fc_norm_embedding", "pre_fc_norm_hidden", "norm")
    weights |= {f"mtp.{name}.weight": torch.zeros(WIDTH) for name in norms}
    weights["mtp.fc.weight"] = torch.cat([torch.eye(WIDTH), 0.15 * torch.eye(WIDTH)], 1)
    save_file(weights, folder / "model.safetensors", {"format": "pt"})
    return tiny


def _save_tokenizer(folder, placeholder, special_tokens):
    folder.mkdir(parents=True, exist_ok=True)
    for name, content in fake_tokenizer_files().items():
        (folder / name).write_bytes(content)
    tokenizer = Tokenizer.from_file(str(folder / "tokenizer.json"))
    tokenizer.add_special_tokens(special_tokens)
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "chat_template.jinja").write_text(_TEMPLATE.replace("PLACEHOLDER", placeholder))
    return {token: tokenizer.token_to_id(token) for token in special_tokens}


def _save(folder, config, processor, processor_class, placeholder, *, damping):
    with torch.random.fork_rng():
        torch.manual_seed(0)
        model = transformers.AutoModelForImageTextToText.from_config(config).eval()
    for name, weight in model.named_parameters():
        if ("language_model" in name or "text_model" in name) and any(
            part in name for part in ("o_proj", "out_proj", "down_proj")
        ):
            weight.data.mul_(damping)
    model.save_pretrained(folder)
    settings = processor.to_dict() | {"processor_class": processor_class}
    (folder / "preprocessor_config.json").write_text(json.dumps(settings))
    return TinyVision(folder, model, placeholder)
