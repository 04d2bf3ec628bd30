"""Provides the description, files and tokenizer of a model by its name."""

import logging
import os
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

import msgspec
import trio

from pxd.chat.shared_vocabulary import shares_vocabulary
from pxd.chat.tokenizer import check_tokenizer, has_code
from pxd.chat.tokenizer_process import TokenizerProcess
from pxd.cluster.causes import Cause
from pxd.cluster.model_choice import served
from pxd.cluster.model_names import called, is_gguf_source, may_be_gguf, split_adapter, with_adapter
from pxd.cluster.model_spec import ModelSpec, Revision
from pxd.executors.protocol import ExecutorError, ModelDescription
from pxd.models import hugging_face
from pxd.models.adapter_files import find_adapter
from pxd.models.catalogue import asked_for, repository_of, unknown_model_advice
from pxd.models.config import ModelConfig
from pxd.models.convert.dry_run import why_unusable
from pxd.models.describe import describe_checkpoint, revision_of
from pxd.models.errors import (
    ChecksumError,
    CodeRefused,
    DiskFull,
    DownloadCancelled,
    ModelError,
    NoSuchModel,
)
from pxd.models.integrity import verify_weights
from pxd.models.library import ModelLibrary
from pxd.models.local_models import find_local
from pxd.models.manifest import METADATA
from pxd.models.read_cost import read_cost
from pxd.models.template_files import read_templates
from pxd.models.vision import Vision, read_image_processor, read_vision, read_vision_cost, vision_of
from pxd.planning.model import ModelCost
from pxd.serving.cluster import Cluster
from pxd.serving.models.adapted_copy import adapted
from pxd.serving.models.converted_gguf import converted
from pxd.serving.models.converter import START_BYTES, Converter
from pxd.serving.models.name_resolution import known_sources
from pxd.serving.models.peers.fetch_chunks import Progress as FetchProgress
from pxd.serving.models.peers.fetch_model import PeerFetcher
from pxd.settings import DEMO_MODEL
from pxd.wire import DEFAULT_VARIANT, MAX_REASON, ModelOptions, ModelVariant

log = logging.getLogger("pxd.serving.models")

ResultT = TypeVar("ResultT")

MAX_REPAIRS = 2
FROM_HUB = "fetching from the hub"
NOBODY = "no other node offers it (`pxd models add` on a node that has it makes it offer it)"


class DescribedModel(NamedTuple):
    """A model's files, and what this node's executor says of them."""

    path: Path
    revision: Revision
    description: ModelDescription
    cost: ModelCost
    vision: Vision | None


class ModelSource:
    """Finds models by name. Every method raises `ModelError`.

    It looks on this machine first, then on other nodes, then on the hub. Slow work runs in threads
    and worker processes; concurrent calls for one model do the work once.
    """

    def __init__(
        self,
        cluster: Cluster,
        library: ModelLibrary,
        fetcher: PeerFetcher,
        converter: Converter,
        describe: Callable[[Path, ModelVariant], Awaitable[ModelDescription]],
        nursery: trio.Nursery,
    ) -> None:
        """The tokenizers' processes run in `nursery`."""
        self._describe = describe
        self._library = library
        self._fetcher = fetcher
        self._converter = converter
        self._cluster = cluster
        self._described: dict[str, DescribedModel] = {}
        self._completed: set[Path] = set()
        self._tokenizers: dict[tuple[str, Revision], TokenizerProcess] = {}
        # One lock per model: an untrusted tokenizer may take long to load.
        self._tokenizing: defaultdict[str, trio.Lock] = defaultdict(trio.Lock)
        self._fetching: defaultdict[str, trio.Lock] = defaultdict(trio.Lock)
        self._describing, self._converting = trio.Lock(), trio.Lock()
        self._nursery = nursery
        self._inspections: list[_Inspection] = []

    async def run(self) -> None:
        """Stop a model's tokenizer process when the plan no longer has these files."""
        while True:
            change = self._cluster.changed.event
            for name, pin in list(self._tokenizers):
                if self._pin(name) != pin or self._cluster.planned(name) is None:
                    self._tokenizers.pop((name, pin)).stop()
            await change.wait()

    @property
    def inspecting(self) -> str:
        """The model being inspected and the current step; empty if there is none."""
        return (
            f"{self._inspections[-1].name}: {self._inspections[-1].words}"
            if self._inspections
            else ""
        )

    @contextmanager
    def _inspecting(self, name: str) -> "Iterator[_Inspection]":
        inspection = _Inspection(name)
        self._inspections.append(inspection)
        try:
            yield inspection
        finally:
            self._inspections.remove(inspection)

    @property
    def optional_capabilities(self) -> dict[str, list[str]]:
        """Which served models can reason and fill in the middle, as Ollama names that."""
        loaded = ((name, chat.vocabulary) for (name, _), chat in self._tokenizers.items())
        return {
            name: ["thinking"] * bool(own.markers) + ["insert"] * bool(own.infill_eos)
            for name, own in loaded
        }

    def _pin(self, name: str) -> Revision:
        """The files that a name means: those of the plan in force, or else the cluster's."""
        model = self._cluster.planned(name)
        if model and model.spec.fingerprint:
            return model.spec.revision
        return self._cluster.model_settings.revision_of(name)

    async def choose(self, name: str, *, update: bool = False) -> Revision:
        """Return the files that a user means by a name now, and fetch or make what describes them.

        These are the present files of a user's directory, on any node. Otherwise they are the
        cluster's revision, unless there is none or the hub has an `update`. This also checks that a
        copy made here is still like its original.
        """
        wanted = await self._copied(name)
        async with self._fetching[name]:
            with self._inspecting(name) as inspection:
                wanted = wanted or await self._meant(name, update=update)
                path = await self._metadata(name, inspection, wanted, asked=True)
        return await _in_thread(self._library.identify, name, path)

    async def _meant(self, name: str, *, update: bool) -> Revision:
        if await _in_thread(self._library.own, name):
            return Revision()
        current = self._cluster.model_settings.revision_of(name)
        if digests := {each.fingerprint for each in self._fetcher.user_directories(name).values()}:
            return current if current.files_digest in digests else Revision("", "", min(digests))
        source = await _in_thread(self._library.source, name)
        if not (update and current.commit and hugging_face.is_hub_id(source)):
            return current
        try:
            commit = await _in_thread(hugging_face.latest_commit, source)
        except ModelError as error:
            log.warning("%s stays as it is, as the hub cannot be asked: %s", name, error)
            return current
        if commit == current.commit:
            return current
        path = await _in_thread(hugging_face.fetch_metadata, source, lambda _: None, commit)
        return await _in_thread(self._library.identify, name, path)

    async def _files(self, name: str, revision: Revision | None) -> tuple[Path, Revision]:
        """Everything but the weights of a `revision`, or of the cluster's."""
        wanted = revision or self._pin(name)
        if await _in_thread(self._library.store.find, name) is None:
            await self._copied(name)
        # Weights without an index come with the metadata. Other models must not wait for those.
        async with self._fetching[name]:
            with self._inspecting(name) as inspection:
                path = await self._metadata(name, inspection, wanted)
        found = await _in_thread(self._library.identify, name, path)
        if not wanted.matches(found):
            raise ModelError(
                f"{path} has other files than were last pulled or chosen, and no online machine "
                f"has those; `pxd pull {self._cluster.sources_of(name)[0]}` takes these"
            )
        return path, found

    async def describe(self, name: str, revision: Revision | None = None) -> DescribedModel:
        """Describe a `revision` of a model, or the cluster's. Check that its tokenizer and template
        can handle chats; otherwise it cannot be served. Raises `ExecutorError`, too."""
        path, found = await self._files(name, revision)
        async with self._describing:
            known = self._described.get(name)
            if known is None or (known.path, known.revision) != (path, found):
                with self._inspecting(name) as inspection:
                    known = self._described[name] = await self._inspect(
                        name, path, found, inspection
                    )
            return known

    async def check(self, name: str, revision: Revision | None = None) -> DescribedModel | None:
        """Like `describe`, but None for a model that only other nodes may run."""
        try:
            return await self.describe(name, revision)
        except ExecutorError:
            if not self.has_other_executors:
                raise
            return None

    @property
    def has_other_executors(self) -> bool:
        """Whether nodes with other software are there, which may run what this one refuses."""
        kinds = {record.software for record in self._cluster.live_records() if record.software}
        return bool(kinds - {self._cluster.record.software})

    async def located(
        self, asked: str, *, hub_only: bool = False, notes: list[str] | None = None
    ) -> str:
        """Return the path for a name that another program on this machine gives to a model, and for
        a GGUF file on the hub, which this fetches; the repository for a short name of `pxd models`;
        and anything else unchanged. `hub_only` leaves out the models of other programs. So
        does a file that pxd cannot run, and `notes` gets a sentence about it."""
        model, adapter = split_adapter(asked)
        if adapter:
            return with_adapter(await self.located(model, notes=notes), adapter)
        known = called(asked, known_sources(self._cluster))
        # Users delete GGUF files, and pxd's copies of them, and may want the model again.
        is_here = known and (not may_be_gguf(asked) or await self._has_files(known))
        if is_here or os.path.isabs(asked):
            return asked
        if found := await _in_thread(partial(find_local, asked, hub_only=hub_only)):
            async with self._converter.lend(START_BYTES):
                why = await _in_thread(why_unusable, found.source)
            if not why:
                return found.source
            note = f"{found.program} has {found.name}, but pxd cannot run that file: {why}"
            if "/" not in repository_of(asked):
                raise ModelError(f"{note}; {unknown_model_advice(asked, ())}")
            log.warning("%s", note)
            if notes is not None:
                notes.append(f"{note}. pxd takes the hub's model instead.")
        nodes = [each for each in self._cluster.live_records() if each.devices and not each.drained]
        if (repository := repository_of(asked, nodes)) != asked:
            # Nodes may have joined since another repository was chosen for this name.
            chosen = served(self._cluster.choice)
            return chosen.get(asked_for(asked, chosen) or "", repository)
        if not may_be_gguf(asked):
            return asked
        async with self._converting:
            with self._inspecting(asked) as inspection:

                def downloaded(done: float) -> None:
                    inspection(f"fetching it from the hub, {done:.0%} here")

                file = await _in_thread(hugging_face.fetch_gguf, asked, downloaded)
                return str(file) if file else asked

    async def _has_files(self, name: str) -> bool:
        """Whether this node or another one has files of a model."""
        here = await _in_thread(self._library.gguf, name) or await _in_thread(
            self._library.find, name
        )
        return here is not None or bool(self.holders(name))

    async def _copied(self, name: str) -> Revision | None:
        """Make the copy that a name stands for here, if any, and if it is not made yet."""
        return await self._converted(name) or await self._adapted(name)

    async def _converted(self, name: str) -> Revision | None:
        """Convert the GGUF file that the user gave for a model here, if any. That may take long, so
        other models can be described meanwhile."""
        file = await _in_thread(self._library.gguf, name)
        # What has that path on another node may be another file.
        if file is None or name not in self._cluster.local_sources:
            return None
        async with self._converting:
            with self._inspecting(name) as inspection:
                store = self._library.store
                return Revision(
                    files_digest=await converted(store, self._converter, name, file, inspection)
                )

    async def _adapted(self, name: str) -> Revision | None:
        """Merge the adapter that the user gave for a model here, if any, into a copy of it."""
        model, adapter = split_adapter(self._cluster.local_sources.get(name, ""))
        if not adapter or model == name:
            return None
        store = self._library.store
        with self._inspecting(name) as inspection:
            if self._fetcher.holders(name) and await _in_thread(store.find, name) is None:
                inspection("fetching configuration and tokenizer from other nodes")
                await self._fetcher.metadata(name)
            try:
                inspection(f"looking for the adapter {adapter}")
                directory = await _in_thread(find_adapter, adapter)
                base = await self.choose(model)
                await self.check(model, base)
            except (ModelError, ExecutorError) as error:
                if await _in_thread(store.find, name) is None:
                    raise
                log.warning("%s is used as it was made: %s", name, error)
                return None

            def report(done: float, words: str = "") -> None:
                inspection(f"{model} {done:.0%} here{words and f', {words}'}")

            async def fetch() -> Path:
                return await self.verified(model, base.fingerprint, 0, None, report)

            async with self._converting:
                files_digest = await adapted(
                    store,
                    self._converter,
                    name,
                    base.fingerprint,
                    directory,
                    fetch,
                    inspection,
                )
                return Revision(files_digest=files_digest)

    async def _inspect(
        self, name: str, path: Path, revision: Revision, inspection: "_Inspection"
    ) -> DescribedModel:
        await _in_thread(check_tokenizer, path)
        inspection("testing whether it runs here")
        vision = await _in_thread(read_vision, path)
        description = await self._describe(path, _as_text(DEFAULT_VARIANT, vision))
        if left_out := (await _in_thread(ModelConfig.read, path)).left_out:
            log.warning("%s has settings that pxd leaves out: %s", name, ", ".join(left_out))
        cost = merged_cost(description, await _in_thread(_read_cost, path))
        return DescribedModel(path, revision, description, cost, vision)

    async def spec(
        self, name: str, options: ModelOptions, revision: Revision | None = None
    ) -> ModelSpec:
        """Describe a model with `options`: sizes as the executor sees them, arithmetic from the
        files. Raises `ExecutorError` if the executor refuses it, but not for its vision encoder."""
        model = await self.describe(name, revision)
        variant, cost = options.variant(model.description.context), model.cost
        if variant != DEFAULT_VARIANT:
            text, step = _as_text(variant, model.vision), "testing it with its options"
            cost = merged_cost(await self._describe_variant(name, model, text, step), cost)
        spec = ModelSpec(
            revision=model.revision,
            context=model.description.context,
            cost=cost,
            why_unsplit=model.description.unsupported[:MAX_REASON],
        )
        with_vision = await self._cost_with_vision(name, model, variant)
        if isinstance(with_vision, Cause):
            return msgspec.structs.replace(spec, why_no_images=with_vision)
        return msgspec.structs.replace(spec, cost_with_vision=with_vision, why_no_images=None)

    async def _describe_variant(
        self, name: str, model: DescribedModel, variant: ModelVariant, step: str
    ) -> ModelDescription:
        async with self._describing:
            with self._inspecting(name) as inspection:
                inspection(step)
                return await self._describe(model.path, variant)

    async def _cost_with_vision(
        self, name: str, model: DescribedModel, variant: ModelVariant
    ) -> ModelCost | Cause:
        if model.vision is None:
            is_gguf = any(map(is_gguf_source, self._cluster.sources_of(name)))
            return Cause("gguf" if is_gguf else "text-model")
        try:
            if not (why := model.vision.refusal):
                step = "testing its vision encoder"
                description = await self._describe_variant(name, model, variant, step)
                why = description.why_no_images
            if not why:
                encoder = await _in_thread(read_vision_cost, model.path, model.vision)
                return msgspec.structs.replace(merged_cost(description, model.cost), vision=encoder)
        except (ExecutorError, ModelError) as error:
            why = f"its vision encoder cannot be loaded: {error}"
        return Cause("vision-refused", detail=why[:MAX_REASON])

    async def shares_vocabulary(self, name: str, draft: str) -> bool:
        """Whether `draft` can be a draft model for `name`."""
        own = await self._metadata(name, _Inspection(name), self._pin(name))
        other = await self._metadata(draft, _Inspection(draft), self._pin(draft))
        return await _in_thread(shares_vocabulary, own, other)

    async def config(self, name: str, revision: Revision | None = None) -> ModelConfig:
        """The configuration of a model of which some node has files. This never asks the hub."""
        pin, find = revision or self._pin(name), self._library.find
        path = await _in_thread(find, name, pin.fingerprint, pin.commit, pin.files_digest)
        if path is None and not self.holders(name):
            raise ModelError("no online machine has its files")
        path = path or await self._fetcher.metadata(name, pin.fingerprint, pin.files_digest)
        return await _in_thread(ModelConfig.read, path)

    def holders(self, name: str) -> list[str]:
        """The members that have files of a model."""
        return self._fetcher.holders(name)

    async def tokenizer(self, name: str) -> TokenizerProcess:
        async with self._tokenizing[name]:
            pin = self._pin(name)
            if (name, pin) not in self._tokenizers:
                path = await self._metadata(name, _Inspection(name), pin)
                self._tokenizers[name, pin] = await self._start_tokenizer(name, path, pin)
            return self._tokenizers[name, pin]

    async def _start_tokenizer(self, name: str, path: Path, pin: Revision) -> TokenizerProcess:
        is_code = await _in_thread(has_code, path)
        allowed = await self._allowed_code(name, path, pin) if is_code else None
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

    async def check_code(self, name: str, revision: Revision | None = None) -> None:
        """Try out a model's tokenizer if it is remote code: no other process runs it."""
        path, revision = await self._files(name, revision)
        if await _in_thread(has_code, path):
            # Its user may have just withdrawn their trust.
            for key in [key for key in self._tokenizers if key[0] == name]:
                self._tokenizers.pop(key).stop()
            process = await self._start_tokenizer(name, path, revision)
            try:
                await process.probes()
            finally:
                process.stop()

    async def _allowed_code(self, name: str, path: Path, pin: Revision) -> Path | None:
        """A directory with the files of `path` and its remote code, if this node's user trusts
        its source. Other nodes' code is never used."""
        trusted = self._cluster.state.trusted
        for source in self._cluster.sources_of(name):
            if source not in trusted:
                continue
            if hugging_face.is_hub_id(source) and (pin.commit or not pin.files_digest):
                fetch = partial(hugging_face.fetch_metadata, source, revision=pin.commit)
                return await _in_thread(partial(fetch, code=True))
            # Another node may have named another directory here for the same model.
            own, there = await _in_thread(self._library.own, name), Path(source)
            if own == path == await _in_thread(there.resolve):
                return path
        return None

    async def _metadata(
        self, name: str, inspection: "_Inspection", pin: Revision, *, asked: bool = False
    ) -> Path:
        """Return a directory with everything but the weights. A user may have `asked` for it."""
        find = self._library.find
        found = await _in_thread(find, name, pin.fingerprint, pin.commit, pin.files_digest)
        if found is not None:
            if asked or not self._cluster.is_on_demand(name):
                await self._complete(name, found)
            return found
        from_peers = NOBODY
        if self._fetcher.holders(name):
            inspection("fetching configuration and tokenizer from other nodes")
            try:
                return await self._fetcher.metadata(name, pin.fingerprint, pin.files_digest)
            except ModelError as error:
                from_peers = await self._instead_of(name, error)
        inspection("fetching configuration and tokenizer")
        try:
            source = await self._source(name, hub=asked or not self._cluster.is_on_demand(name))
            return await _in_thread(
                hugging_face.fetch_metadata, source, inspection.downloaded, pin.commit
            )
        except DownloadCancelled:
            raise
        except ModelError as error:
            reason = f"{error}; {from_peers}"
            if isinstance(error, NoSuchModel) and from_peers == NOBODY:
                reason = self._unknown(name, str(error)) or reason
            raise await self._explained(name, reason) from error

    def _unknown(self, name: str, reason: str) -> str:
        """Suggest other names for one that nobody has chosen before."""
        [source, *_] = self._cluster.sources_of(name)
        if name in self._cluster.choice.names or os.path.isabs(source):
            return ""
        known = known_sources(self._cluster).keys() - {name, DEMO_MODEL}
        reason = reason if "/" in source else f"there is no model {name!r}"
        return f"{reason}; {unknown_model_advice(source, sorted(known))}"

    async def _source(self, name: str, *, hub: bool) -> str:
        """Where to fetch what no node has. Without `hub`, raises if that is the hub."""
        source = await _in_thread(self._library.source, name)
        if not hub and hugging_face.is_hub_id(source):
            raise ModelError(
                f"files of it are missing, and a request downloads nothing; `pxd models add "
                f"{source}` does"
            )
        return source

    async def _explained(self, name: str, reason: str) -> ModelError:
        return ModelError(await _in_thread(self._library.advice, name) + reason)

    async def _complete(self, name: str, directory: Path) -> None:
        """Fetch the other small files of a hub snapshot without a chat template or an image
        processor: other programs fetch only those that they read, and downloads break off."""
        commit = revision_of(directory)
        if not commit or directory in self._completed:
            return
        source = await _in_thread(self._library.source, name)
        if hugging_face.is_hub_id(source) and await _in_thread(_lacks_small_files, directory):
            try:
                await _in_thread(hugging_face.fetch_files, source, METADATA, commit)
            except ModelError as error:
                log.warning("%s may have small files that are not here: %s", name, error)
        self._completed.add(directory)

    async def _instead_of(self, name: str, error: ModelError) -> str:
        """Return `error` as text; raise it instead if neither the hub nor local files can help."""
        here = await _in_thread(self._library.elsewhere, name)
        source = await _in_thread(self._library.source, name)
        if isinstance(error, DiskFull):
            raise error
        if here is None and not hugging_face.is_hub_id(source):
            raise await self._explained(name, str(error)) from error
        return str(error)

    async def directory(
        self,
        name: str,
        fingerprint: str,
        start: int,
        end: int | None,
        progress: FetchProgress,
        *,
        hub: bool = True,
        commit: str = "",
    ) -> Path:
        """Return a local directory with what layers [start, end) need; None means to the last.
        Without `hub`, only other nodes are asked. `fingerprint` and `commit` are the cluster's
        unless they are given."""
        own = await _in_thread(self._library.own, name)
        pin, find = self._pin(name), self._library.find_layers
        fingerprint, revision = fingerprint or pin.fingerprint, commit or pin.commit
        vision = self._needs_vision(name, end)
        found = await _in_thread(find, name, fingerprint, start, end, revision, vision)
        if found is not None:
            progress(1.0)
            return found
        from_peers = NOBODY
        if self._fetcher.holders(name):
            try:
                return await self._fetcher.layers(name, fingerprint, start, end, progress, vision)
            except ModelError as error:
                from_peers = await self._instead_of(name, error)
        if own is not None and await _in_thread(_is_whole, own):
            raise ModelError(
                f"{own} has other weights than were last pulled or chosen, and {from_peers}; "
                f"`pxd pull {own}` takes these"
            )
        try:
            return await self._elsewhere(
                name, await self._source(name, hub=hub), start, end, revision, progress
            )
        except ModelError as error:
            raise await self._explained(name, f"{error}; {from_peers}") from error

    def _needs_vision(self, name: str, end: int | None) -> bool:
        """Whether layers from the first on come with the vision encoder: if the plan has it, and
        for whoever asks for the whole model."""
        model = self._cluster.planned(name)
        return end is None or bool(model and model.spec.is_known and not model.why_no_images)

    async def verified(
        self,
        name: str,
        fingerprint: str,
        start: int,
        end: int | None,
        progress: FetchProgress,
        *,
        hub: bool = True,
    ) -> Path:
        """Like `directory`, but reads the weights and compares them with their digests. What is
        damaged is fetched again."""
        library, vision = self._library, self._needs_vision(name, end)
        # The hub's cache may be damaged, and then a copy from other nodes, too.
        for _ in range(MAX_REPAIRS + 1):
            found = await self.directory(name, fingerprint, start, end, progress, hub=hub)
            try:
                with _from_threads(name, progress, "checking the weights") as report:
                    damaged = await _in_thread(
                        verify_weights, found, start, end, library.digests, report, vision
                    )
            except ChecksumError as error:
                self._cluster.faults.add(name, "model-file", str(error))
                raise
            if not damaged:
                library.repaired(name)
                return found
            library.damaged(name, damaged)
        raise ModelError(f"{damaged} is damaged again and again: test this node's disk and memory")

    async def _elsewhere(
        self,
        name: str,
        source: str,
        start: int,
        end: int | None,
        revision: str,
        progress: FetchProgress,
    ) -> Path:
        """Fetch the layers from the hub, or from local files."""
        words = FROM_HUB if hugging_face.is_hub_id(source) else ""
        with _from_threads(name, progress, words) as report:
            fetch, vision = hugging_face.fetch_layers, self._needs_vision(name, end)
            return await _in_thread(fetch, source, start, end, report, revision, vision)


@contextmanager
def _from_threads(
    name: str, progress: FetchProgress, words: str
) -> Iterator[Callable[[float], None]]:
    """Let any thread report progress. After the block, a report raises and so ends its thread."""
    token = trio.lowlevel.current_trio_token()
    wanted = True

    def report(done: float) -> None:
        if not wanted:
            raise ModelError(f"{name} is no longer wanted")
        trio.from_thread.run_sync(progress, done, words, trio_token=token)

    try:
        yield report
    finally:
        wanted = False


class _Inspection:
    """Holds the current step of a model's inspection."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.words = "looking for it"

    def __call__(self, words: str) -> None:
        self.words = words

    def downloaded(self, done: float) -> None:
        """Note the progress of weights without an index. May be called from any thread."""
        self.words = f"fetching its weights, which have no index; {done:.0%} are here"


def _as_text(variant: ModelVariant, vision: Vision | None) -> ModelVariant:
    return msgspec.structs.replace(variant, vision=vision is None)


def merged_cost(description: ModelDescription, read: ModelCost | None) -> ModelCost:
    """Combine the executor's sizes with the arithmetic in `read`, if that is known."""
    sizes: dict[str, Any] = {
        "layer_bytes": description.layer_bytes,
        "embedding_bytes": description.embedding_bytes,
        "lm_head_bytes": description.lm_head_bytes,
        "tied": description.tied,
        "kv_bytes_per_token": description.kv_bytes_per_token,
        "state_bytes": description.state_bytes,
        "splits": description.splits,
        "separable_experts": description.separable_experts,
        "refusals": description.refusals,
        "shardings": description.shardings or (("", description.sharding),),
        "hidden_size": description.hidden_size,
        "context": description.context,
    }
    if read is None or read.layers != description.layers:
        return ModelCost(**sizes)
    return msgspec.structs.replace(read, **sizes)


def _lacks_small_files(directory: Path) -> bool:
    sees = vision_of(ModelConfig.read(directory)) is not None
    return not read_templates(directory) or (sees and read_image_processor(directory) is None)


def _is_whole(directory: Path) -> bool:
    try:
        describe_checkpoint(directory)
    except ModelError as error:
        log.info("%s is not used: %s", directory, error)
        return False
    return True


def _read_cost(path: Path) -> ModelCost | None:
    try:
        return read_cost(path)
    except ModelError as error:
        log.info("plans for %s go by sizes alone: %s", path, error)
        return None


async def _in_thread(call: Callable[..., ResultT], *arguments: object) -> ResultT:
    """Run a call in a thread. A download that hangs delays neither shutdown nor a newer plan."""
    return await trio.to_thread.run_sync(call, *arguments, abandon_on_cancel=True)
