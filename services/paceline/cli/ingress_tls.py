"""Options with which a command connects to a router that has ``ingress_tls``."""

from __future__ import annotations

import functools
import ssl
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click
import grpc

from paceline.cli.errors import BadInput

_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)
_OPTIONS = (
    click.option("--tls", is_flag=True, help="Connect with TLS and trust the public authorities."),
    click.option("--ca-file", type=_FILE, help="Connect with TLS and trust the authorities in this PEM file."),
    click.option("--cert-file", type=_FILE, help="Client certificate, if the router requires one. Implies --tls."),
    click.option("--key-file", type=_FILE, help="Private key of --cert-file."),
)


def tls_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the TLS options, which the command receives as ``credentials``."""

    @functools.wraps(command)
    def run(*, tls: bool, ca_file: Path | None, cert_file: Path | None, key_file: Path | None, **options: Any) -> None:
        wanted = tls or ca_file or cert_file or key_file
        command(credentials=_credentials(ca_file, cert_file, key_file) if wanted else None, **options)

    for option in reversed(_OPTIONS):
        option(run)
    return run


def _credentials(ca_file: Path | None, cert_file: Path | None, key_file: Path | None) -> grpc.ChannelCredentials:
    """Load the files with ``ssl`` first, because gRPC reports a bad one only as a failure to connect."""
    if (cert_file is None) != (key_file is None):
        raise BadInput("--cert-file and --key-file must be given together")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    try:
        if ca_file:
            context.load_verify_locations(ca_file)
    except OSError as error:
        raise BadInput(f"--ca-file: expected PEM certificates in {ca_file}") from error
    try:
        if cert_file:
            context.load_cert_chain(cert_file, key_file, password="")
    except OSError as error:
        raise BadInput("--cert-file and --key-file: expected a PEM certificate and its unencrypted key") from error
    return grpc.ssl_channel_credentials(
        *(path.read_bytes() if path else None for path in (ca_file, key_file, cert_file))
    )
