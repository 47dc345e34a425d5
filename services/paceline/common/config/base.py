"""The base class of all configuration schemas."""

from typing import ClassVar

from pydantic import BaseModel, ConfigDict, model_validator

from paceline.common.types.format_version import FORMAT_VERSION_KEY, check_format_version


class StrictConfig(BaseModel):
    """An immutable model that rejects unknown fields, infinities and NaN."""

    model_config = ConfigDict(
        extra="forbid",
        frozen=True,
        use_attribute_docstrings=True,
        allow_inf_nan=False,
        defer_build=True,  # a process uses few of the schemas that it imports
    )

    # Optional conditions and limits. One that is left blank is refused, as it would otherwise be lifted unnoticed.
    never_blank: ClassVar[tuple[str, ...]] = ()


class VersionedConfig(StrictConfig):
    """The schema of a stored file. It must declare ``format_version``, with the supported version as its default."""

    format_name: ClassVar[str]  # names the file in errors

    @model_validator(mode="before")
    @classmethod
    def _check_format_version(cls, fields: object) -> object:
        if isinstance(fields, dict):
            check_format_version(cls.format_name, fields, cls.model_fields[FORMAT_VERSION_KEY].default)
        return fields
