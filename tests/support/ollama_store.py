"""Writes models into a folder as Ollama stores them."""

import hashlib
import json


def add_model(store, name, parameters, weights=b"GGUF", **layers):
    """Return the model's blob. ``parameters`` is an object, its file's bytes, or None for no such layer.

    Further layers, such as ``system``, are given as bytes.
    """
    contents = {"model": weights, **layers}
    if parameters is not None:
        contents["params"] = parameters if isinstance(parameters, bytes) else json.dumps(parameters).encode()
    (store / "blobs").mkdir(parents=True, exist_ok=True)
    listed = []
    for kind, content in contents.items():
        digest = hashlib.sha256(content).hexdigest()
        (store / "blobs" / f"sha256-{digest}").write_bytes(content)
        listed.append({"mediaType": f"application/vnd.ollama.image.{kind}", "digest": f"sha256:{digest}"})
    manifest = store.joinpath("manifests/registry.ollama.ai/library", *name.split(":"))
    manifest.parent.mkdir(parents=True, exist_ok=True)
    manifest.write_text(json.dumps({"layers": listed}))
    return store / "blobs" / listed[0]["digest"].replace(":", "-")
