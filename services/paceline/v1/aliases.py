"""Deprecated names in the protobuf stubs."""

import warnings

from paceline.v1.generation_pb2 import ModelInfo


def warn_renamed(old: str, new: str) -> None:
    # Clients import this package without the server's dependencies, so the server's warning class is not used.
    warnings.warn(f"{old} is deprecated; use {new}", FutureWarning, stacklevel=1)


def add_field_aliases() -> None:
    """Accept ``ModelInfo.targets`` as a keyword and for reading. Protobuf offers no hook for assignment or JSON."""
    generated_init = ModelInfo.__init__

    def init(self, **fields):
        if "targets" in fields:
            warn_renamed("ModelInfo.targets", "ModelInfo.verifiers")
            fields.setdefault("verifiers", fields.pop("targets"))
        generated_init(self, **fields)

    def targets(self):
        warn_renamed("ModelInfo.targets", "ModelInfo.verifiers")
        return self.verifiers

    ModelInfo.__init__ = init
    ModelInfo.targets = property(targets)
