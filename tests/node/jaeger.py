"""The program of the node's stand-in for the Jaeger 2 image: Jaeger 1 behind a relay from OTLP to Zipkin."""

import signal
import sys

from tests.acceptance.traces.jaeger import running_jaeger

if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())  # process 1 would ignore it
    with running_jaeger("/machine/tools/jaeger/bin/jaeger-all-in-one", "0.0.0.0:4317", "0.0.0.0:16686") as jaeger:
        sys.exit(jaeger.process.wait())
