"""Stands in for the chart's Jaeger 2 image: ``python -m MODULE PROGRAM ADDRESS`` runs until Jaeger exits."""

import sys

from tests.acceptance.traces.jaeger import running_jaeger

OTLP_PORT, QUERY_PORT = 4317, 16686


def main(program: str, address: str) -> int:
    with running_jaeger(program, f"{address}:{OTLP_PORT}", f"{address}:{QUERY_PORT}") as jaeger:
        return jaeger.process.wait()


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
