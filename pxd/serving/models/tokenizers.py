"""Keeps a tokenizer process for each model that this node takes requests for."""

from collections import defaultdict
from functools import partial
from pathlib import Path

import trio

from pxd.chat.tokenizer import has_code
from pxd.chat.tokenizer_process import TokenizerProcess
from pxd.cluster.model_spec import Revision
from pxd.models import hugging_face
from pxd.models.errors import (
    CodeRefused,
    ModelError,
)
from pxd.models.library import ModelLibrary
from pxd.serving.cluster import Cluster
from pxd.serving.models.source import ModelSource, in_thread


class Tokenizers:
    """The processes run in `nursery`. Methods raise `ModelError`."""

    def __init__(
        self, cluster: Cluster, source: ModelSource, library: ModelLibrary, nursery: trio.Nursery
    ) -> None:
        self._cluster, self._source, self._library = cluster, source, library
        self._nursery = nursery
        self._tokenizers: dict[tuple[str, Revision], TokenizerProcess] = {}
        # One lock per model: an untrusted tokenizer may take long to load.
        self._tokenizing: defaultdict[str, trio.Lock] = defaultdict(trio.Lock)

    async def run(self) -> None:
        """Stop a model's tokenizer process when the plan no longer has these files."""
        while True:
            change = self._cluster.changed.event
            for name, revision in list(self._tokenizers):
                if self._source.revision(name) != revision or self._cluster.planned(name) is None:
                    self._tokenizers.pop((name, revision)).stop()
            await change.wait()

    @property
    def optional_capabilities(self) -> dict[str, list[str]]:
        """Which served models can reason and fill in the middle, as Ollama names that."""
        loaded = ((name, chat.vocabulary) for (name, _), chat in self._tokenizers.items())
        return {
            name: ["thinking"] * bool(own.markers) + ["insert"] * bool(own.infill_eos)
            for name, own in loaded
        }

    async def tokenizer(self, name: str) -> TokenizerProcess:
        async with self._tokenizing[name]:
            revision = self._source.revision(name)
            if (name, revision) not in self._tokenizers:
                path = await self._source.metadata(name, revision)
                self._tokenizers[name, revision] = await self._start_tokenizer(name, path, revision)
            return self._tokenizers[name, revision]

    async def check_code(self, name: str, revision: Revision | None = None) -> None:
        """Try out a model's tokenizer if it is remote code: no other process runs it."""
        path, revision = await self._source.files(name, revision)
        if await in_thread(has_code, path):
            # Its user may have just withdrawn their trust.
            for key in [key for key in self._tokenizers if key[0] == name]:
                self._tokenizers.pop(key).stop()
            process = await self._start_tokenizer(name, path, revision)
            try:
                await process.probes()
            finally:
                process.stop()

    async def _start_tokenizer(self, name: str, path: Path, revision: Revision) -> TokenizerProcess:
        is_code = await in_thread(has_code, path)
        allowed = await self._allowed_code(name, path, revision) if is_code else None
        process = TokenizerProcess(name, allowed or path, run_code=allowed is not None)
        try:
            await self._nursery.start(process.run)
        except ModelError as error:
            if not is_code or allowed:
                raise
            raise CodeRefused(
                f"the tokenizer of {name} is code of its makers, which can do anything on this "
                "machine; if you trust it, allow it on this node: "
                f"`pxd models use {self._cluster.sources_of(name)[0]} --trust-remote-code`"
            ) from error
        return process

    async def _allowed_code(self, name: str, path: Path, revision: Revision) -> Path | None:
        """A directory with the files of `path` and its remote code, if this node's user trusts
        its source. Other nodes' code is never used."""
        trusted = self._cluster.state.trusted
        for source in self._cluster.sources_of(name):
            if source not in trusted:
                continue
            if hugging_face.is_hub_id(source) and (revision.commit or not revision.files_digest):
                fetch = partial(hugging_face.fetch_metadata, source, revision=revision.commit)
                return await in_thread(partial(fetch, code=True))
            # Another node may have named another directory here for the same model.
            own, there = await in_thread(self._library.own, name), Path(source)
            if own == path == await in_thread(there.resolve):
                return path
        return None
