"""The base class of all configuration schemas."""

from __future__ import annotations

from typing import ClassVar

from pydantic import BaseModel, ConfigDict


class StrictConfig(BaseModel):
    """An immutable model that rejects unknown fields, infinities and NaN."""

    model_config = ConfigDict(extra="forbid", frozen=True, use_attribute_docstrings=True, allow_inf_nan=False)

    alias_scope: ClassVar[str] = ""  # selects this schema's deprecated keys in aliases.CONFIG_KEYS
