"""The ``speculator_options`` of the method ``paceline``."""

import re
from collections.abc import Mapping
from typing import Any

from pydantic import Field, field_validator

from paceline.common.config.base import StrictConfig
from paceline.common.config.common import ClusterTls
from paceline.common.config.loading import parse
from paceline.common.runtime.machine.ports import host_of
from paceline.common.runtime.rpc.trust import VARIABLE, Trust
from paceline.common.types.errors import InvalidRequest
from paceline.speculation.processors import AheadMode

_ADDRESS = re.compile(r"(?:[\w-]{1,63}(?:\.[\w-]{1,63})*\.?|\[[0-9a-fA-F:.]+\]):(\d{1,5})", re.ASCII)
MAX_PORT = 65535


class PluginOptions(StrictConfig):
    drafts: tuple[str, ...]
    """Addresses of draft workers, as host:port. Every address that a DNS name resolves to is a worker."""
    deadline_ms: float = Field(10.0, gt=0, le=3_600_000)
    """The longest that a step waits for drafts."""
    draft_ahead: AheadMode = "auto"
    """Whether draft models draft the next step's tokens during this one. `auto` does so unless a worker competes with
    vLLM for CPU cores or a GPU."""
    drafter: str = ""
    """The drafter to use. Defaults to each worker's default."""
    tenant: str = Field("", max_length=128)
    """The tenant under which all requests share the workers' prefix cache and stored completions. By default they share
    nothing, because vLLM does not pass `cache_salt` to speculators."""
    cluster_token_file: str = ""
    """File with the cluster token. Defaults to the variable PACELINE_CLUSTER_TOKEN."""
    tls: ClusterTls = ClusterTls()
    """Mutual TLS, with a certificate of the role `router`."""
    insecure: bool = False
    """Allow workers that are not on loopback without a token or certificates."""

    @field_validator("drafts")
    @classmethod
    def _check_addresses(cls, addresses: tuple[str, ...]) -> tuple[str, ...]:
        matches = [_ADDRESS.fullmatch(address) for address in addresses]
        if not matches or not all(match and 0 < int(match[1]) <= MAX_PORT for match in matches):
            raise ValueError("it must list one or more addresses of the form host:port")
        return addresses

    def load_trust(self) -> Trust:
        """Raises InvalidRequest if the credentials are unusable, or missing for a worker that is not on loopback."""
        trust = Trust.load(self.cluster_token_file, self.tls, insecure=self.insecure)
        for address in self.drafts:
            try:
                trust.require("drafts", host_of(address))
            except InvalidRequest as error:  # its hint names a command-line flag
                problem = f"a cluster token is required, because {address} is not on loopback"
                hint = f"set {VARIABLE}, or one of the options {error.field}, tls and insecure"
                raise InvalidRequest(error.field, problem=problem, hint=hint) from None
        return trust


def parse_options(values: Mapping[str, Any] | None) -> PluginOptions:
    """Raises InvalidRequest for an unknown, missing or invalid option."""
    return parse(PluginOptions, values or {}, source="speculator_options")
