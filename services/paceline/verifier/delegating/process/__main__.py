"""The engine's process. Its arguments are the file descriptors of its sockets."""

import logging
import signal
import socket
import sys
import threading
from contextlib import closing, suppress
from dataclasses import replace

from paceline.common.config.verifier import VerifierConfig
from paceline.common.runtime.machine.heap import loading, release_free_memory
from paceline.common.runtime.programs import command
from paceline.common.types.errors import PacelineError, Unavailable, Unsupported
from paceline.common.types.images import PLACEHOLDER_FILE
from paceline.engine.assembly import announced_files
from paceline.engine.loader import resolver
from paceline.engine.round_engine import EngineFailed
from paceline.verifier.delegating.process.channel import Channel, Loading, Sockets
from paceline.verifier.delegating.process.images import serve_images
from paceline.verifier.delegating.process.server import EngineServer
from paceline.verifier.model_files import read_overrides, read_projectors
from paceline.vllm_adapter.engine import VllmEngine
from paceline.vllm_adapter.loading import load

log = logging.getLogger("paceline.engine")


def _load(config: VerifierConfig, progress: command.Progress) -> tuple[VllmEngine, dict[str, bytes]]:
    overrides = read_overrides(config)
    model = replace(resolver.expanded(resolver.resolve(config.engine.model, progress), progress), overrides=overrides)
    if model.layers is not None:
        raise Unsupported("model", got=config.engine.model, hint="only the native engine can drop layers")
    progress(f"loading {model.model_id} from {model.folder} with vLLM")
    try:
        return load(config, model, progress, read_projectors(config)), announced_files(model, progress)
    except EngineFailed as error:
        raise Unavailable(f"vLLM cannot serve {model.model_id}: {error}") from error


def _serve(sockets: Sockets) -> int:
    channel = Channel(sockets.steps)
    sending = threading.Lock()  # downloads report from several threads

    def progress(line: str) -> None:
        with sending:
            channel.send(Loading(progress=line))

    try:
        with loading():
            engine, tokenizer_files = _load(VerifierConfig.model_validate_json(channel.receive(str)), progress)
    except (PacelineError, OSError) as error:
        with suppress(ConnectionError):
            channel.send(Loading(error=str(error)))
        return command.EXIT_USAGE
    release_free_memory()
    if engine.images is not None:
        tokenizer_files[PLACEHOLDER_FILE] = engine.images.placeholder.encode()
        serve_images(engine.images, sockets)
    with closing(engine):
        EngineServer(engine, engine.block_cache, sockets).run(tokenizer_files)
    return 0


def main() -> int:
    sockets = Sockets(*(socket.socket(fileno=int(descriptor)) for descriptor in sys.argv[1:]))
    for end in sockets:
        end.set_inheritable(False)  # a worker's copy would hide this process's death
    for number in (signal.SIGINT, signal.SIGTERM):  # sent to all processes, it must leave the verifier time to drain
        signal.signal(number, lambda *_: None)  # SIG_IGN would be inherited by vLLM's workers
    command.set_up_logging()
    try:
        return _serve(sockets)
    except Exception:
        log.exception("the engine failed")
        return command.EXIT_FAILED


if __name__ == "__main__":
    command.exit_now(main())
