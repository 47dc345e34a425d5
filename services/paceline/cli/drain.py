"""``paceline drain``."""

from __future__ import annotations

import asyncio
import os
from typing import Any

import click
import grpc
from paceline_client._wording import plain

from paceline.cli.errors import BadInput, Failure, told
from paceline.cli.status import POSITIVE
from paceline.nouns.errors import InvalidRequest
from paceline.nouns.workers import Side
from paceline.runtime.config import ClusterTls
from paceline.runtime.trust import NO_TLS, VARIABLE, Trust
from paceline.v1 import common_pb2 as common
from paceline.v1.draft_pb2_grpc import DraftServiceStub
from paceline.v1.verifier_pb2_grpc import VerifierServiceStub

_ADDRESSES = "`paceline status` lists the workers' addresses"
HINTS = {
    grpc.StatusCode.DEADLINE_EXCEEDED: "it goes on leaving: run this again to wait longer",
    grpc.StatusCode.UNAUTHENTICATED: "give --cluster-token-file; `paceline up` keeps it beside its logs, as `token`",
    grpc.StatusCode.UNAVAILABLE: _ADDRESSES,
}


token_option = click.option(
    "--cluster-token-file", default="", metavar="FILE", help=f"The cluster's token. [default: ${VARIABLE}]"
)


tls_option = click.option(
    "--tls", "tls_folder", default="", metavar="FOLDER", envvar="PACELINE_TLS",
    help="With tls.crt, tls.key and ca.crt, where workers want certificates. [default: $PACELINE_TLS]",
)  # fmt: skip


def trust_by(token_file: str, tls_folder: str) -> Trust:
    """Of these two options, and of $PACELINE_TLS_DOMAIN where that isn't the default. Raises InvalidRequest."""
    if not tls_folder:
        return Trust.load(token_file)
    cert, key, authority = (f"{tls_folder}/{name}" for name in ("tls.crt", "tls.key", "ca.crt"))
    domain = os.environ.get("PACELINE_TLS_DOMAIN", NO_TLS.domain)
    return Trust.load(token_file, ClusterTls(cert_file=cert, key_file=key, ca_file=authority, domain=domain))


@click.command("drain")
@click.argument("address", metavar="HOST:PORT")
@click.option("--timeout", "timeout_s", type=POSITIVE, default=60.0, show_default=True, help="Seconds to wait.")
@token_option
@tls_option
@told
def command(*, address: str, timeout_s: float, cluster_token_file: str, tls_folder: str) -> None:
    """Have a verifier or draft worker hand its sessions over, and wait until it is safe to stop.

    It takes no more sessions, and stays up, empty, until somebody stops it. No answer is lost: sessions that no other
    worker has room for go on where they are. `paceline status` lists the workers' addresses.
    """
    asyncio.run(drain(address, trust_by(cluster_token_file, tls_folder), timeout_s))
    click.echo(f"{address} holds no session; it is safe to stop")


async def drain(address: str, trust: Trust, timeout_s: float) -> None:
    """Have a worker leave, and tell how many sessions are left, until none is.

    Raises:
        BadInput, InvalidRequest: it is no worker's address. Failure: the worker didn't get that far.
    """
    require_address(address)
    left = "all"
    stubs: dict[Side, Any] = {Side.VERIFIER: VerifierServiceStub, Side.DRAFT: DraftServiceStub}
    for side, stub in stubs.items():
        async with trust.channel(address, side) as channel:
            try:
                async for progress in stub(channel).Drain(common.DrainRequest(), timeout=timeout_s):
                    left = str(progress.sessions)
                    click.echo(f"sessions left: {left}", err=True)
            except grpc.aio.AioRpcError as error:
                code = error.code()
                # With certificates, a draft worker that is taken for a verifier fails the handshake already.
                unmet = code is grpc.StatusCode.UNAVAILABLE and side is Side.VERIFIER and left == "all"
                if code is grpc.StatusCode.UNIMPLEMENTED or unmet:
                    continue
                late = f"sessions left after {timeout_s:g} s: {left}"
                what = late if code is grpc.StatusCode.DEADLINE_EXCEEDED else plain(error.details() or "no answer")
                raise Failure(f"{address}: {what}; {HINTS.get(code, 'its log may say more')}") from error
            else:
                return
    raise BadInput(f"{address}: expected a verifier or a draft worker, got another server; {_ADDRESSES}")


def require_address(address: str) -> None:
    """Raises InvalidRequest for what can be no worker's."""
    host, _, port = address.rpartition(":")
    if not (host and port.isdecimal()):
        raise InvalidRequest("HOST:PORT", expected="a worker's address", got=address, hint=_ADDRESSES)
