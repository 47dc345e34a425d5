"""Options that several commands share."""

import click

DEFAULT_GRPC_ADDRESS = "127.0.0.1:9000"
MAX_CONCURRENCY = 64
POSITIVE = click.FloatRange(min=0, min_open=True)

address_option = click.option(
    "--address",
    metavar="HOST:PORT",
    help=f"Router gRPC address. [default: $PACELINE_ADDRESS or {DEFAULT_GRPC_ADDRESS}]",
)
api_key_option = click.option("--api-key", metavar="KEY", help="API key. [default: $PACELINE_API_KEY]")
model_option = click.option(
    "--model",
    default="",
    help="Model ID or route from `paceline status`. [default: the default route, or the only model]",
)
json_option = click.option("--json", "as_json", is_flag=True, help="Print one JSON object.")
