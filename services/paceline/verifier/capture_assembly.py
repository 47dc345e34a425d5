"""Builds live capture from a configuration."""

from dataclasses import dataclass
from pathlib import Path

from paceline.cache.targets import CacheSpec
from paceline.common.config.verifier import VerifierConfig
from paceline.common.types.errors import InvalidRequest
from paceline.drafters.hidden.config import default_layer_ids
from paceline.engine.interface import Engine, require_layers
from paceline.verifier.capture import CapturePolicy, CapturingEngine
from paceline.verifier.capture_store import CacheRotation, CaptureStore


@dataclass(frozen=True, slots=True)
class Capture:
    engine: CapturingEngine
    store: CaptureStore

    def close(self) -> str:
        """Write the queued samples, for up to 30 seconds, and return a summary for the log."""
        self.store.close()
        counts = self.engine.counts
        written = self.store.written
        return (
            f"captured {written.num_samples} sessions ({written.num_tokens} tokens); dropped {counts.out_of_memory} "
            f"over the memory budget, {counts.incomplete} with incomplete hidden states, {written.num_failed} on "
            f"write errors and {counts.empty} without output"
        )


def build_capture(config: VerifierConfig, engine: Engine) -> Capture | None:
    """Wrap ``engine`` for capture, or return None if capture is disabled.

    Raises InvalidRequest if a layer does not exist or no tenant is listed.
    """
    settings = config.capture
    info = engine.info
    if not settings.folder:
        return None
    if not settings.tenants:
        hint = "list the tenants that opted in, or `*` for all"
        raise InvalidRequest("capture.tenants", expected="at least one tenant", got=settings.tenants, hint=hint)
    layers = settings.layers or default_layer_ids(info.layers)
    require_layers(layers, info.layers, "capture.layers")
    spec = CacheSpec(
        target_layer_ids=layers,
        hidden_size=info.hidden_size,
        target_model_name_or_path=config.engine.model,
        chat_template=info.model_id,
        max_length=info.context_length,
        extra={
            "paceline_capture": {
                "fingerprint": info.fingerprint,
                "numerics_class": info.numerics_class,
                "share": settings.share,
                "tenants": list(settings.tenants),
            }
        },
    )
    store = CaptureStore(
        CacheRotation(Path(settings.folder), spec, retention_bytes=settings.retention_bytes),
        queue_bytes=settings.memory_bytes,
    )
    policy = CapturePolicy(frozenset(settings.tenants), settings.share)
    capturing = CapturingEngine(engine, policy, layers=layers, store=store.put, memory_bytes=settings.memory_bytes)
    return Capture(capturing, store)
