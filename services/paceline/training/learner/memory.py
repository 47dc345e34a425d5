"""Stops a cycle that cannot fit, before the kernel does. In a container, that would end the learner too."""

from paceline.common.config.learner import LearnerConfig
from paceline.common.types.errors import Unavailable
from paceline.engine.kv_cache.capacity import format_bytes
from paceline.engine.kv_cache.host_memory import available_bytes


def require_memory(config: LearnerConfig, num_bytes: int, purpose: str) -> None:
    """Raises Unavailable. A GPU needs no check, since running out of its memory is an ordinary error."""
    available = available_bytes()
    if config.engine.device == "cpu" and num_bytes > available:
        raise Unavailable(
            f"it takes over {format_bytes(num_bytes)} to {purpose}, but {format_bytes(available)} is available; "
            "give the learner more memory, or a GPU as engine.device"
        )
