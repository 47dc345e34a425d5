"""An MTP head's context features: the target's last hidden states, after its final norm."""

import hashlib
from pathlib import Path

from paceline.drafters.hidden.mtp.config import MTP, read_config
from paceline.engine.layers.projection import Projector
from paceline.engine.loader.checkpoint import families
from paceline.engine.loader.checkpoint.model_files import CONFIG, read_json
from paceline.engine.loader.checkpoint.weights import Weights
from paceline.engine.loader.identity import fingerprint

_FINAL_NORM = "model.norm.weight"


def read_projector(folder: Path) -> Projector:
    config, weights, target = read_config(folder), Weights(folder), fingerprint(folder)
    names = families.tensor_names(read_json(folder / CONFIG).get("model_type"), weights.shapes)
    return Projector(
        fingerprint=hashlib.sha256(f"{MTP} {target}".encode()).hexdigest()[:16],
        layers=(config.num_target_layers - 1,),
        weight=None,
        norm=1 + weights.tensor(names[_FINAL_NORM]).float(),  # Qwen stores its weights less 1
        eps=config.rms_norm_eps,
        target=target,
    )
