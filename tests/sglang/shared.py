"""Engines for tests that make many: a process that has loaded a stage is used again for the same.

SGLang loads only once in a process. A new session frees all that the last test has left.
"""

import atexit
import itertools
from collections import OrderedDict

import msgspec

from pxd.executors.protocol import LoadSpec, MemoryReport, Progress, StageInfo, StepOutput
from pxd.wire import Buffer, Step, Tensor
from tests.sglang.remote import RemoteEngine

MAX_PROCESSES = 5
_loaded: "OrderedDict[str, tuple[RemoteEngine, StageInfo]]" = OrderedDict()
_lives = itertools.count(1)


@atexit.register
def close_all() -> None:
    while _loaded:
        _, (engine, _) = _loaded.popitem()
        engine.close()


class SharedEngine:
    """See `pxd.worker.engine.Engine`."""

    def __init__(self, kind: str = "sglang") -> None:
        self._kind = kind
        self._engine: RemoteEngine | None = None
        self._sessions, self._session = next(_lives) << 20, 0

    def load(self, spec: LoadSpec, progress: Progress) -> StageInfo:
        if self._engine is not None:
            return self._engine.load(spec, progress)
        key = f"{self._kind} {spec}"
        if key in _loaded and not _loaded[key][0].process.is_alive():
            _loaded.pop(key)[0].close()
        if key not in _loaded:
            _loaded[key] = _open(self._kind, spec, progress)
        else:
            progress(1.0)
        _loaded.move_to_end(key)
        self._engine, info = _loaded[key]
        self.release(())
        while len(_loaded) > MAX_PROCESSES:
            _loaded.popitem(last=False)[1][0].close()
        return info

    def step(self, step: Step, body: Buffer) -> StepOutput:
        self._session = step.session
        step = msgspec.structs.replace(step, session=self._sessions + step.session)
        return self.remote.step(step, body)

    def release(self, requests: tuple[int, ...]) -> None:
        """In the session of the last step; in the first, all that an earlier test had is freed."""
        empty = Step(
            pipeline="p",
            session=self._session,
            step=0,
            rows=(),
            tensor=Tensor("i32", (0,)),
            releases=requests,
        )
        self.step(empty, b"")

    def memory(self) -> MemoryReport:
        return self.remote.memory()

    @property
    def remote(self) -> RemoteEngine:
        if self._engine is None:
            # Nothing is loaded, which is for the process to say.
            self._engine = RemoteEngine(self._kind)
            atexit.register(self._engine.close)
        return self._engine


def _open(kind: str, spec: LoadSpec, progress: Progress) -> tuple[RemoteEngine, StageInfo]:
    engine = RemoteEngine(kind)
    try:
        return engine, engine.load(spec, progress)
    except BaseException:
        engine.close()
        raise
