"""Options with which a command connects to a router that has ``ingress_tls``."""

import functools
import ssl
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click
import grpc

from paceline.common.terminal.errors import BadInput

_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)
_OPTIONS = (
    click.option("--tls", is_flag=True, help="Connect with TLS and trust the public authorities."),
    click.option("--ca-file", type=_FILE, help="Connect with TLS and trust the authorities in this PEM file."),
    click.option("--cert-file", type=_FILE, help="Client certificate, if the router requires one. Implies --tls."),
    click.option("--key-file", type=_FILE, help="Private key of --cert-file."),
)


@dataclass(frozen=True, slots=True)
class IngressTls:
    """The same certificates for the gRPC and the HTTP frontend. Both are None for plaintext."""

    credentials: grpc.ChannelCredentials | None = None
    context: ssl.SSLContext | None = None


PLAINTEXT = IngressTls()


def tls_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the TLS options, which the command receives as ``tls: IngressTls``."""

    @functools.wraps(command)
    def run(*, tls: bool, ca_file: Path | None, cert_file: Path | None, key_file: Path | None, **options: Any) -> None:
        wanted = tls or ca_file or cert_file or key_file
        command(tls=_load(ca_file, cert_file, key_file) if wanted else PLAINTEXT, **options)

    for option in reversed(_OPTIONS):
        option(run)
    return run


def _load(ca_file: Path | None, cert_file: Path | None, key_file: Path | None) -> IngressTls:
    """Load the files with ``ssl`` first, because gRPC reports a bad one only as a failure to connect."""
    if (cert_file is None) != (key_file is None):
        raise BadInput("--cert-file and --key-file must be given together")
    try:
        context = ssl.create_default_context(cafile=ca_file)
    except OSError as error:
        raise BadInput(f"--ca-file: expected PEM certificates in {ca_file}") from error
    try:
        if cert_file:
            context.load_cert_chain(cert_file, key_file, password="")
    except OSError as error:
        raise BadInput("--cert-file and --key-file: expected a PEM certificate and its unencrypted key") from error
    files = (path.read_bytes() if path else None for path in (ca_file, key_file, cert_file))
    return IngressTls(grpc.ssl_channel_credentials(*files), context)
