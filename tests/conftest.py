"""For all tests."""

import functools
import gc
import os
import signal
import threading
from collections import Counter
from pathlib import Path

import httpx
import pytest
from hypothesis import HealthCheck, settings
from trio._core import _thread_cache

from pxd.machine.process import open_files
from tests.support import preloaded

# Tests share the cores: PyTorch's threads would wait for each other for longer than they compute.
os.environ.setdefault("OMP_NUM_THREADS", "1")
# A daemon would list the developer's own models of Ollama.
os.environ["OLLAMA_MODELS"] = os.devnull

preloaded.install()

# With thousands of tasks, the collector would take a sixth of the time.
gc.set_threshold(20_000)

# On busy cores, MLX's threads would interrupt each other at every operation.
if hasattr(os, "SCHED_BATCH") and os.sched_getscheduler(0) == os.SCHED_OTHER:
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))

# A shell ignores Ctrl-C in what it starts in the background, and so would the commands under test.
signal.signal(signal.SIGINT, signal.default_int_handler)

# `httpx.get` and each new client would load all root certificates, which takes 30 ms.
httpx._transports.default.create_ssl_context = functools.cache(httpx.create_ssl_context)


class _WorkersOfOneThread(threading.local):
    """A thread stays in the network namespace of the one that started it. trio lends its idle ones
    to all loops, so a later test would open some sockets on a machine of an earlier one."""

    def __init__(self) -> None:
        self._cache = _thread_cache.ThreadCache()

    def __getattr__(self, name: str) -> object:
        return getattr(self._cache, name)


_thread_cache.THREAD_CACHE = _WorkersOfOneThread()  # type: ignore[assignment]

# How fast a machine generates examples says nothing about pxd.
settings.register_profile(
    "pxd", max_examples=40, deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
settings.register_profile("thorough", settings.get_profile("pxd"), max_examples=500)
settings.load_profile("pxd")


SLOW_DIRECTORIES = (
    "tests/e2e/",
    "tests/backends/",
    "tests/executors/",
    "tests/worker/",
    "tests/fuzz/",
    "tests/tooling/",
)
QUICK_PATHS = (
    "tests/e2e/test_cluster.py",
    "tests/backends/contract/",
    "tests/tooling/test_example.py",
)
FIRST_DIRECTORIES = (
    "tests/e2e/",
    "tests/backends/",
    "tests/executors/",
    "tests/worker/",
    "tests/simulation/",
    "tests/tooling/",
    "tests/web/",
)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Spare the quick tests the imports of slow files, which take half of the collection."""
    if not config.option.markexpr.startswith("not slow and") or collection_path.is_dir():
        return None
    name = os.path.relpath(collection_path, config.rootpath)
    return _is_in_slow_directory(name) or None


def _is_in_slow_directory(name: str) -> bool:
    return name.startswith(SLOW_DIRECTORIES) and not name.startswith(QUICK_PATHS)


def pytest_itemcollected(item: pytest.Item) -> None:
    if _is_in_slow_directory(item.nodeid):
        item.add_marker(pytest.mark.slow)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Start with the files that take minutes, or one worker would run the last of them alone."""
    items.sort(key=lambda item: not item.nodeid.startswith(FIRST_DIRECTORIES))


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """With `--durations`, also print the time of each folder, summed over the workers."""
    if terminalreporter.config.option.durations is None:
        return
    seconds = Counter()
    for report in (each for reports in terminalreporter.stats.values() for each in reports):
        if isinstance(report, pytest.TestReport):
            parts = Path(report.nodeid.partition("::")[0]).parent.parts
            seconds["/".join(parts[: 3 if "backends" in parts else 2])] += report.duration
    terminalreporter.section("time of each folder")
    for folder, total in seconds.most_common():
        terminalreporter.line(f"{total:7.0f} s  {folder}")


@pytest.fixture(scope="session", autouse=True)
def codex_home(tmp_path_factory: pytest.TempPathFactory) -> None:
    """`pxd launch codex` writes a profile there."""
    os.environ["CODEX_HOME"] = str(tmp_path_factory.mktemp("codex"))


@pytest.fixture
def cold_start(monkeypatch: pytest.MonkeyPatch) -> None:
    """New processes import their libraries themselves, as they do for users."""
    for name, value in preloaded.COLD.items():
        monkeypatch.setenv(name, value)


@pytest.fixture(scope="module", autouse=True)
def nothing_old_is_garbage() -> None:
    """Engines collect garbage at every load: spare them all that tests and libraries hold."""
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="module", autouse=True)
def enough_open_files() -> None:
    """A server's limits on connections shrink with the limit on open files. That limit is low in a
    user's shell, and importing mlx-lm sets it to 2,048. `pxd start` raises it, but the servers in
    this process do not go through that command."""
    open_files.raise_limit()
