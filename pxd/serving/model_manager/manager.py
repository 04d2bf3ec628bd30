"""Builds the services that manage a node's models, and runs the checks that need several.

- `models` finds and fetches a model's files.
- `specs` asks an executor whether it runs a model, and at what cost.
- `tokenizers` keeps the tokenizer processes.
- `downloads` keeps the models that users have pulled.

A `Revision` identifies one version of a model's files. Across the cluster, a name refers to one
revision at a time; to choose a model is to decide which.
"""

import logging
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path

import trio

from pxd.cluster.model_spec import Revision
from pxd.executors.protocol import ExecutorError, ModelDescription
from pxd.models.errors import ModelError
from pxd.models.rope_scaling import choose_yarn_scaling
from pxd.models.store.library import ModelLibrary
from pxd.models.store.weight_digests import file_digests
from pxd.p2p.network import Network
from pxd.serving.cluster import Cluster
from pxd.serving.model_manager.download_progress import publish_downloads
from pxd.serving.model_manager.downloads import Downloads, SetRevision
from pxd.serving.model_manager.inventory import Inventory
from pxd.serving.model_manager.merge_runner import MergeRunner
from pxd.serving.model_manager.peers.fetch_model import PeerFetcher
from pxd.serving.model_manager.peers.serve_files import FileServer
from pxd.serving.model_manager.scrubber import Scrubber
from pxd.serving.model_manager.source import ModelSource
from pxd.serving.model_manager.specs import ModelSpecs
from pxd.serving.model_manager.standby import prefetch_standby_layers
from pxd.serving.model_manager.tokenizers import Tokenizers
from pxd.serving.model_manager.unsplittable import check_fits_unsplit
from pxd.settings import DEMO_MODEL
from pxd.views.causes import explain_cause
from pxd.wire import ModelOptions, ModelVariant

log = logging.getLogger("pxd.serving.models")

FIRST_SCAN_S = 20.0
"""How long the start of a node waits for a slow disk."""
REPLACED_WITHIN_S = 30.0
"""How long a command waits for the leader to plan with replaced files."""


class ModelManager:
    """Manages this node's models.

    Args:
        cache: The directory for files from other nodes, and for merged adapters.
        describe: Asks this node's executor about the model in a directory.
        set_revision: Points a model's name to a revision, on all nodes.
        store_settings: Changes a model's settings on all nodes, as `pxd set` does.
    """

    def __init__(
        self,
        network: Network,
        cluster: Cluster,
        cache: Path,
        describe: Callable[[Path, ModelVariant], Awaitable[ModelDescription]],
        merge_runner: MergeRunner,
        set_revision: SetRevision,
        store_settings: Callable[[str, Mapping[str, int]], Awaitable[object]],
        nursery: trio.Nursery,
    ) -> None:
        self._cluster = cluster
        self._set_revision = set_revision
        self._store_settings = store_settings
        library = ModelLibrary(
            cache, cluster.sources_of, lambda name, why: cluster.faults.add(name, "model-file", why)
        )
        self._library = library
        library.clean_up()
        # `file_digests` is a process-wide cache. With a directory, it survives restarts.
        file_digests.directory = library.digests_dir
        self._inventory = Inventory(cluster, library)
        self._fetcher = PeerFetcher(network, cluster, library.store, self._inventory)
        self._server = FileServer(network, cluster, library)
        self.receiver = self._fetcher.receiver
        self.models = ModelSource(cluster, library, self._fetcher, merge_runner, self._check)
        self.specs = ModelSpecs(cluster, self.models, describe, self._inventory.withdraw_tools)
        self.tokenizers = Tokenizers(cluster, self.models, library, nursery)
        self.downloads = Downloads(
            cluster,
            self.models,
            self.specs,
            library,
            self._inventory,
            self._switch_revision,
        )

    async def _switch_revision(self, name: str, revision: Revision) -> None:
        """Point `name` to `revision` on all nodes, with the KV cache setting that it needs."""
        await self._apply_pending_8_bit_kv(name, revision)
        await self._set_revision(name, revision)

    async def _apply_pending_8_bit_kv(self, name: str, revision: Revision) -> None:
        """Set `kv_bits` to 8 if the resolver picked the model's quantization on that assumption.

        The resolver only notes the name, since the executor cannot be asked before there are
        files. This takes the name off its list again.
        """
        pending_names = self.models.resolver.wants_8_bit_kv
        if name not in pending_names:
            return
        pending_names.remove(name)
        try:
            await self.check_options(name, ModelOptions(kv_bits=8), revision)
        except ExecutorError as error:
            log.warning("%s keeps a KV cache of 16 bits: %s", name, error)
        else:
            await self._store_settings(name, {"kv_bits": 8})

    async def _check(self, name: str, revision: Revision) -> None:
        """Forward to `specs`, which does not exist yet when `models` is given this callback."""
        await self.specs.check(name, revision)

    @property
    def is_transferring(self) -> bool:
        """Whether this node is receiving or sending model files now."""
        return self._server.is_sending or self.receiver.is_receiving

    async def run(self, *, task_status: "trio.TaskStatus[None]" = trio.TASK_STATUS_IGNORED) -> None:
        """Run the services until cancelled. Report the start once the node's record lists the
        models on disk, or after `FIRST_SCAN_S`."""
        async with trio.open_nursery() as nursery:
            with trio.move_on_after(FIRST_SCAN_S):
                # The first refresh scans all models, whichever name it is given.
                await self._inventory.refresh(DEMO_MODEL)
            task_status.started()
            nursery.start_soon(self._inventory.run)
            nursery.start_soon(self.downloads.run)
            nursery.start_soon(self.tokenizers.run)
            nursery.start_soon(prefetch_standby_layers, self._cluster, self.models)
            nursery.start_soon(publish_downloads, self._cluster)

    async def scrub(self, on_damage: Callable[[str], Awaitable[None]]) -> None:
        """Periodically verify and repair the weights on disk, until cancelled."""
        await Scrubber(self._cluster, self._library, self.models, on_damage).run()

    async def check_options(
        self, name: str, options: ModelOptions, revision: Revision | None = None
    ) -> None:
        """Check that a model can be served with `options`.

        Raises:
            ModelError: No executor could serve it that way.
            ExecutorError: This node's executor refuses, and no other node has a different one.
        """
        # None if this node's executor refuses the model, but another node's may run it.
        model = await self.specs.check(name, revision)
        # If it is unknown, any `--context` is checked against the configuration file.
        native_context = model.description.context if model else 0
        if options.context > native_context:
            if model and model.cost.encoder:
                raise ModelError(
                    f"--context {options.context} is too long: it reads {native_context:,} tokens"
                )
            # Raises unless RoPE scaling can reach that context.
            choose_yarn_scaling(await self.models.config(name, revision), options.context)
        if model is None:
            return
        try:
            spec = await self.specs.spec(name, options, revision)
            if spec.why_no_images and options.vision == "on":
                # Another executor may run a vision encoder, but none can help a text model.
                error_type = ExecutorError if spec.has_vision_encoder else ModelError
                raise error_type(
                    f"--vision is not possible: {explain_cause(spec.why_no_images, name, {})}"
                )
            check_fits_unsplit(name, spec, options.context, self._cluster.members)
        except ExecutorError:
            if not self.specs.has_other_executors:
                raise

    async def choose(self, name: str, options: ModelOptions) -> None:
        """Check that a model can be served with `options` and the user's current files, and point
        its name to that revision. Raises `ModelError`, and what `ModelSpecs.check` raises."""
        async with self._inventory.protect_revisions(name):
            revision = await self.models.choose(name)
            await self.check_options(name, options, revision)
            await self.tokenizers.check_code(name, revision)
            await self._switch_revision_and_wait(name, revision)

    async def choose_at_start(self, name: str) -> None:
        """Like `choose`, for `--model`, but leave the checks to the leader. Raises `ModelError`."""
        if self._is_original_on_another_node(name):
            return  # This node may have restarted with an old copy, which must not replace it.
        async with self._inventory.protect_revisions(name):
            await self._switch_revision_and_wait(name, await self.models.choose(name))

    def _is_original_on_another_node(self, name: str) -> bool:
        """Whether the model's current revision is in a user's own directory on another node."""
        files_digest = self._cluster.model_settings.revision_of(name).files_digest
        originals = self._fetcher.user_directories(name).values()
        # Despite its name, `ModelOnDisk.fingerprint` holds the files digest.
        return any(original.fingerprint == files_digest for original in originals)

    async def _switch_revision_and_wait(self, name: str, revision: Revision) -> None:
        """Adopt a revision, and wait a while for the plan to stop serving any other."""
        await self._inventory.refresh(name)
        await self._switch_revision(name, revision)
        with trio.move_on_after(REPLACED_WITHIN_S):
            while (served := self._cluster.get_model_plan(name)) and served.all_pipelines:
                if revision.matches(served.spec.revision):
                    return
                await self._cluster.changed.event.wait()
