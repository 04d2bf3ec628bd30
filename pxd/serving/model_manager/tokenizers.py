"""Keeps a tokenizer process for each model that this node takes requests for.

Some tokenizers are Python code that comes with the model ("remote code"). That code runs only if
this node's user has trusted the model's source.
"""

import logging
from collections import defaultdict
from pathlib import Path

import trio

from pxd.chat.tokenization.tokenizer import has_remote_code
from pxd.chat.tokenization.tokenizer_process import TokenizerProcess, start_process
from pxd.cluster.model_names import is_same_source
from pxd.cluster.records import ModelDemand
from pxd.machine.process.child_process import ChildProcess
from pxd.models.errors import (
    ModelError,
    RemoteCodeRefused,
)
from pxd.serving.cluster_state.view import Cluster
from pxd.store.importers.remote_code import find_remote_code
from pxd.store.store import Store
from pxd.store.threads import in_thread

log = logging.getLogger(__name__)


class TokenizerPool:
    """Starts tokenizer processes. An idle spare one saves the next model the startup time."""

    def __init__(self) -> None:
        self._spare: ChildProcess | None = None

    def open(self, name: str, path: Path, *, run_code: bool) -> TokenizerProcess:
        return TokenizerProcess(name, path, run_code=run_code, start=self._take_process)

    async def keep_spare(self) -> None:
        try:
            self._spare = self._spare or await start_process()
        except OSError as error:
            log.warning("no tokenizer process is kept ready: %s", error)

    async def aclose(self) -> None:
        if self._spare is not None:
            await self._spare.reap()

    async def _take_process(self) -> ChildProcess:
        spare = self._spare
        self._spare = None
        if spare is not None and spare.has_exited:
            await spare.reap()
        return await start_process() if spare is None or spare.has_exited else spare


class Tokenizers:
    """Starts and stops tokenizer processes, which run in `nursery`. Methods raise `ModelError`."""

    def __init__(
        self, cluster: Cluster, store: Store, pool: TokenizerPool, nursery: trio.Nursery
    ) -> None:
        self._pool = pool
        self._cluster = cluster
        self._store = store
        self._nursery = nursery
        self._tokenizers: dict[tuple[str, str], TokenizerProcess] = {}
        # One lock per model: an untrusted tokenizer may take long to load.
        self._start_locks: defaultdict[str, trio.Lock] = defaultdict(trio.Lock)

    async def run(self) -> None:
        """Follow the plan until cancelled. Start a model's tokenizer while a pin waits for a plan,
        or requests for its load, and stop it when the plan drops its revision. After the last
        tokenizer has stopped, keep a spare process ready."""
        cluster = self._cluster
        loading = set[str]()
        try:
            while True:
                change = cluster.changed.event
                had_tokenizers = bool(self._tokenizers)
                self._stop_unused()
                previously_loading = loading
                loading = {
                    demand.name for demand in cluster.record.demands if self._is_loading(demand)
                }
                loading.update(filter(self._awaits_plan, cluster.choice.names))
                for name in loading - previously_loading:
                    self._nursery.start_soon(self._load_early, name)
                if had_tokenizers and not (self._tokenizers or loading):
                    await self._pool.keep_spare()
                await change.wait()
        finally:
            with trio.CancelScope(shield=True):
                await self._pool.aclose()

    def _stop_unused(self) -> None:
        for name, revision in list(self._tokenizers):
            is_wanted = self._cluster.get_model_plan(name) or self._awaits_plan(name)
            if self._store.revision(name) != revision or not is_wanted:
                self._tokenizers.pop((name, revision)).stop()

    def _awaits_plan(self, name: str) -> bool:
        """Whether a model is pinned and has files, and the leader has yet to decide on it."""
        cluster = self._cluster
        is_decided = cluster.plan and (cluster.plan.model(name) or name in cluster.plan.pending)
        if is_decided or name not in cluster.choice.names:
            return False
        return any(record.can_send_model(name) for record in cluster.live_records())

    def _is_loading(self, demand: ModelDemand) -> bool:
        model = self._cluster.get_model_plan(demand.name)
        return demand.waiting and model is not None and bool(model.pipelines)

    async def _load_early(self, name: str) -> None:
        try:
            # An outdated pin must neither start a download, nor hold the lock while it waits.
            await self._store.metadata(name, use_hub=False)
            await self.tokenizer(name)
        except ModelError as error:
            log.debug("the tokenizer of %s is not loaded; its request will say so: %s", name, error)

    @property
    def optional_capabilities(self) -> dict[str, list[str]]:
        """Which served models can reason and fill in the middle, as Ollama names that."""
        capabilities: dict[str, list[str]] = {}
        for (name, _), process in self._tokenizers.items():
            capabilities[name] = []
            if process.vocabulary.markers:
                capabilities[name].append("thinking")
            if process.vocabulary.infill_eos:
                capabilities[name].append("insert")
        return capabilities

    async def tokenizer(self, name: str) -> TokenizerProcess:
        """Return the process for a model's current revision, and start it if necessary."""
        async with self._start_locks[name]:
            revision = self._store.revision(name)
            if (name, revision) not in self._tokenizers:
                path = await self._store.metadata(name, revision)
                self._tokenizers[name, revision] = await self._start_tokenizer(name, path, revision)
            return self._tokenizers[name, revision]

    async def check_code(self, name: str, revision: str) -> None:
        """Try out a model's tokenizer if it is remote code: no other process runs it."""
        path = await self._store.metadata(name, revision)
        if await in_thread(has_remote_code, path):
            # Its user may have just withdrawn their trust.
            for model, old_revision in list(self._tokenizers):
                if model == name:
                    self._tokenizers.pop((model, old_revision)).stop()
            process = await self._start_tokenizer(name, path, revision)
            try:
                await process.probes()
            finally:
                process.stop()

    async def _start_tokenizer(self, name: str, path: Path, revision: str) -> TokenizerProcess:
        """Start a tokenizer process. A tokenizer with untrusted code is tried without that code,
        and `RemoteCodeRefused` is raised only if that fails."""
        is_remote_code = await in_thread(has_remote_code, path)
        code_directory = await self._trusted_code_directory(revision) if is_remote_code else None
        process = self._pool.open(name, code_directory or path, run_code=code_directory is not None)
        try:
            await self._nursery.start(process.run)
        except ModelError as error:
            if not is_remote_code or code_directory:
                raise
            raise RemoteCodeRefused(
                f"the tokenizer of {name} runs custom code, which can do anything on this "
                "machine; if you trust it, allow it here: `pxd pin "
                f"{self._store.origin(revision) or name} --trust-remote-code`"
            ) from error
        return process

    async def _trusted_code_directory(self, revision: str) -> Path | None:
        """Return a directory with a model's small files and its remote code, if this node's user
        trusts its source. Other nodes' code is never used."""
        source = self._store.origin(revision)
        if not any(is_same_source(source, trusted) for trusted in self._cluster.state.trusted):
            return None
        return await in_thread(find_remote_code, self._store.disk, source, revision)
