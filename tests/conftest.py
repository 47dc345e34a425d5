"""Shared pytest setup that makes tests independent of the machine and of how pytest was started."""

import gc
import os
import sys
import threading
import zlib
from collections.abc import Generator
from pathlib import Path

import hypothesis
import pytest
import tqdm
from hypothesis.internal.conjecture import providers
from paceline.common.runtime.machine.heap import loading
from paceline.common.runtime.threads.compute import limit_openmp_spinning

from tests.support import cpu_time, scheduling, signals, suites

pytest.register_assert_rewrite("tests.integration.image_cases")

signals.restore_for_children()
limit_openmp_spinning()  # before torch loads, as in the services: spinning threads starve working ones
os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")  # NumPy's threads spin after every import
os.environ.setdefault("PACELINE_QUICK_TIMING", "1")  # on a busy machine, each model load would time steps for 1.5 s
tqdm.tqdm.set_lock(threading.RLock())  # the default lock starts a process, and some tests expect to have no children

# Many containers disable the bytecode cache. Each of the hundreds of processes that tests start would compile Paceline.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False
_STARTUP = str(Path(__file__).parent / "support/startup")
os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (os.environ.get("PYTHONPATH"), _STARTUP)))


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("cpu_time"):
        config.pluginmanager.register(cpu_time.CpuTime())
    if suite := config.getoption("suite"):
        config.pluginmanager.register(suites.Suite(slow=suite == "slow"))
    _seed_hypothesis(config)


def _seed_hypothesis(config: pytest.Config) -> None:
    """Property tests draw the same examples on every run; ``--hypothesis-seed`` selects other ones."""
    hypothesis.settings.register_profile(
        "seeded",
        derandomize=config.getoption("hypothesis_seed") is None,  # it would override the seed
        database=None,
        max_examples=config.getoption("examples"),
        deadline=None,  # no test depends on the machine's speed
        suppress_health_check=[hypothesis.HealthCheck.too_slow],
    )
    hypothesis.settings.load_profile("seeded")
    # Hypothesis also draws literals from whichever project modules are imported, which makes a seed's examples depend
    # on test selection and order. It has no setting for this, so keep its pool of literals empty.
    providers._get_local_constants = lambda: providers._local_constants


@pytest.fixture(autouse=True)
def seed_torch(request: pytest.FixtureRequest) -> None:
    """Seed torch's global generator for each test, without importing torch where it is not needed."""
    if torch := sys.modules.get("torch"):
        torch.default_generator.manual_seed(zlib.crc32(str(request.config.getoption("hypothesis_seed")).encode()))


@pytest.fixture(scope="module", autouse=True)
def torch_threads(request: pytest.FixtureRequest) -> None:
    """Tiny models gain nothing from a second thread, and beside other tests each thread waits for the other."""
    if torch := sys.modules.get("torch"):
        torch.set_num_threads(2 if request.node.get_closest_marker("multithreaded") else 1)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--suite", choices=("fast", "slow"), help="run one side of tests/slow.txt (default: both)")
    parser.addoption("--seeds", type=int, default=32, help="number of clusters to simulate (default: 32)")
    parser.addoption("--examples", type=int, default=100, help="default number of examples per property test")
    parser.addoption("--fleet", action="store_true", help="also run the tests marked `fleet`, which take minutes")
    parser.addoption("--real-models", action="store_true", help="also run the tests marked `real_models`")
    parser.addoption("--crds", metavar="FOLDER", help="JSON schemas of custom resources for validating the chart")
    parser.addoption("--rewrite", action="store_true", help="regenerate the transcripts of interaction scripts")
    parser.addoption("--cpu-time", action="store_true", help="list the CPU time of each file, children included")


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the garbage collector from rescanning the imported modules and the collected tests, as the services do."""
    with loading():
        result = yield
    gc.set_threshold(200_000)  # simulations keep hundreds of thousands of objects alive
    return result


@pytest.hookimpl(tryfirst=True)  # pytest-xdist reads the marks in the same hook
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect the tests of the longer targets, and group tests that share fixtures on one xdist worker."""
    for marker in ("fleet", "real_models"):
        if not config.getoption(marker):
            config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker(marker)])
            items[:] = [item for item in items if not item.get_closest_marker(marker)]
    if hasattr(config, "workerinput"):
        items[:] = scheduling.in_groups(items)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print the measurements that tests recorded in ``user_properties``."""
    for report in terminalreporter.stats.get("passed", ()):
        for name, line in report.user_properties:
            terminalreporter.line(f"{name}: {line}")
