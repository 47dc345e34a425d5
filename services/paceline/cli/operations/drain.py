"""``paceline drain``."""

import asyncio
import os
from typing import Any

import click
import grpc
from paceline_client.transport import describe_grpc_error

from paceline.cli.common.options import POSITIVE
from paceline.common.config.common import ClusterTls
from paceline.common.runtime.rpc.trust import NO_TLS, VARIABLE, Trust
from paceline.common.terminal.errors import BadInput, Failure, handle_cli_errors
from paceline.common.types.errors import InvalidRequest
from paceline.common.types.workers import Side
from paceline.v1 import common_pb2 as common
from paceline.v1.draft_pb2_grpc import DraftServiceStub
from paceline.v1.verifier_pb2_grpc import VerifierServiceStub

_ADDRESS_HINT = "`paceline status --details` lists the workers' addresses"
_TLS_HINT = "give --tls with the folder of the admin certificate"
RPC_ERROR_HINTS = {
    grpc.StatusCode.DEADLINE_EXCEEDED: "the worker is still draining; run this command again to wait longer",
    grpc.StatusCode.UNAUTHENTICATED: "give --cluster-token-file; `paceline serve` keeps it beside its logs, as `token`",
    grpc.StatusCode.UNAVAILABLE: _ADDRESS_HINT,
}


token_option = click.option(
    "--cluster-token-file",
    default="",
    metavar="FILE",
    help=f"File that contains the cluster token. [default: ${VARIABLE}]",
)


tls_option = click.option(
    "--tls",
    "tls_folder",
    default="",
    metavar="FOLDER",
    envvar="PACELINE_TLS",
    help="Folder with tls.crt, tls.key and ca.crt, for workers that require mutual TLS. [default: $PACELINE_TLS]",
)


def load_trust(token_file: str, tls_folder: str) -> Trust:
    """Load credentials from --cluster-token-file, --tls and $PACELINE_TLS_DOMAIN. Raises InvalidRequest."""
    if not tls_folder:
        return Trust.load(token_file)
    cert, key, authority = (f"{tls_folder}/{name}" for name in ("tls.crt", "tls.key", "ca.crt"))
    domain = os.environ.get("PACELINE_TLS_DOMAIN", NO_TLS.domain)
    return Trust.load(token_file, ClusterTls(cert_file=cert, key_file=key, ca_file=authority, domain=domain))


@click.command("drain")
@click.argument("address", metavar="HOST:PORT")
@click.option(
    "--timeout", "timeout_s", type=POSITIVE, default=60.0, show_default=True, help="Maximum time to wait, in seconds."
)
@token_option
@tls_option
@handle_cli_errors
def command(*, address: str, timeout_s: float, cluster_token_file: str, tls_folder: str) -> None:
    """Migrate the sessions of a verifier or draft worker, and wait until it is safe to stop.

    The worker accepts no new sessions and keeps running until you stop it. No request is lost: a session that no other
    worker has capacity for continues where it is. `paceline status --details` lists the workers' addresses.
    """
    asyncio.run(drain(address, load_trust(cluster_token_file, tls_folder), timeout_s))
    click.echo(f"{address} has no sessions; it is safe to stop")


async def drain(address: str, trust: Trust, timeout_s: float) -> None:
    """Drain a worker, reporting the number of remaining sessions until it reaches zero.

    Raises BadInput or InvalidRequest if the address is not a worker's, and Failure if draining does not finish.
    """
    require_address(address)
    remaining = "all"
    stubs: dict[Side, Any] = {Side.VERIFIER: VerifierServiceStub, Side.DRAFT: DraftServiceStub}
    for side, stub in stubs.items():
        async with trust.channel(address, side) as channel:
            try:
                async for progress in stub(channel).Drain(common.DrainRequest(), timeout=timeout_s):
                    remaining = str(progress.sessions)
                    click.echo(f"sessions left: {remaining}", err=True)
            except grpc.aio.AioRpcError as error:
                code = error.code()
                # With mutual TLS, calling a draft worker as a verifier fails during the handshake.
                wrong_service = code is grpc.StatusCode.UNAVAILABLE and side is Side.VERIFIER and remaining == "all"
                if code is grpc.StatusCode.UNIMPLEMENTED or wrong_service:
                    continue
                if code is grpc.StatusCode.DEADLINE_EXCEEDED:
                    message = f"sessions left after {timeout_s:g} s: {remaining}"
                    raise Failure(f"{address}: {message}; {RPC_ERROR_HINTS[code]}") from error
                raise worker_failure(address, trust, error) from error
            else:
                return
    raise BadInput(f"{address}: expected a verifier or a draft worker, got another server; {_ADDRESS_HINT}")


def worker_failure(address: str, trust: Trust, error: grpc.aio.AioRpcError) -> Failure:
    """Explain a failed call to a worker."""
    code = error.code()
    message, hint = describe_grpc_error(error.details() or "no response"), RPC_ERROR_HINTS.get(code, "see its log")
    if code is grpc.StatusCode.UNAVAILABLE and "TLS" in message:
        hint = "check --tls and $PACELINE_TLS_DOMAIN" if trust.certificates else _TLS_HINT
    elif code is grpc.StatusCode.UNAUTHENTICATED and "certificate" in message:
        hint = _TLS_HINT
    return Failure(f"{address}: {message}; {hint}")


def require_address(address: str) -> None:
    """Raise InvalidRequest unless the address has the form HOST:PORT."""
    host, _, port = address.rpartition(":")
    if not (host and port.isdecimal()):
        raise InvalidRequest("HOST:PORT", expected="a worker's address", got=address, hint=_ADDRESS_HINT)
