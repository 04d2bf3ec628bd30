"""A source of model files with a fake fetcher."""

from pathlib import Path
from typing import Any

import msgspec
import trio

from pxd.cluster.model_spec import Revision
from pxd.cluster.plans import Epoch, ModelPlan, Plan
from pxd.cluster.records import ModelOnDisk
from pxd.executors.protocol import ModelDescription
from pxd.identity import NodeState
from pxd.models.describe import describe_files
from pxd.models.errors import ModelError
from pxd.models.store.library import ModelLibrary
from pxd.serving.model_manager.merge_runner import MergeRunner
from pxd.serving.model_manager.source import ModelSource
from pxd.serving.model_manager.specs import ModelSpecs
from pxd.serving.model_manager.tokenizers import Tokenizers
from tests.control.leader import description
from tests.serving.views import Remembered, view
from tests.specs import spec

HUB = "acme/tiny"


class FakeFetcher:
    """Other nodes, which have what is in `directory`, if anything."""

    def __init__(self, directory: Path | None) -> None:
        self.directory = directory
        self.asked: list[tuple[Any, ...]] = []
        self.refuses: ModelError | None = None
        self.own: dict[str, ModelOnDisk] = {}

    def holders(self, name: str) -> list[str]:
        return ["anna"] if self.directory else []

    def user_directories(self, name: str) -> dict[str, ModelOnDisk]:
        return self.own

    async def fetch_metadata(
        self, name: str, fingerprint: str = "", files_digest: str = ""
    ) -> Path:
        return self._give(name, fingerprint, *([files_digest] if files_digest else []))

    async def fetch_layers(
        self, name: str, fingerprint: str, start: int, end: int | None, progress: Any, vision: bool
    ) -> Path:
        return self._give(name, fingerprint, start, end)

    def _give(self, *asked: Any) -> Path:
        self.asked.append(asked)
        if self.refuses:
            raise self.refuses
        assert self.directory is not None
        return self.directory


class Source:
    """A `ModelSource` whose descriptions identify their directory."""

    def __init__(
        self,
        nursery: trio.Nursery,
        root: Path,
        fetcher: FakeFetcher,
        pin: Revision = Revision(),  # noqa: B008
        trusted: tuple[str, ...] = (),
    ) -> None:
        self.described: list[Path] = []
        seen = view("a", saved=Remembered(NodeState(trusted=trusted)))
        self.library = ModelLibrary(root / "cache", seen.sources_of)
        planned = ModelPlan(
            name=HUB,
            spec=msgspec.structs.replace(spec(), revision=pin),
        )
        seen.plan = Plan(Epoch(1, "a", 1), (planned,))
        self.cluster = seen
        self.models = ModelSource(seen, self.library, fetcher, MergeRunner(seen), self.check)  # type: ignore[arg-type]
        self.specs = ModelSpecs(seen, self.models, self.describe)
        self.tokenizers = Tokenizers(seen, self.models, self.library, nursery)

    async def check(self, name: str, revision: Revision) -> None:
        await self.specs.check(name, revision)

    async def describe(self, path: Path, variant: object) -> ModelDescription:
        self.described.append(path)
        fingerprint = describe_files(path).fingerprint
        return msgspec.structs.replace(description(), fingerprint=fingerprint)

    async def fetch_layers(self, start: int, end: int, fingerprint: str = "") -> Path:
        ignored = lambda done, words="": None  # noqa: E731
        return await self.models.fetch_layers(HUB, fingerprint, start, end, ignored)
