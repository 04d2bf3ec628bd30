"""Random histories on two machines: each name answers with its own weights and system prompt.

The reference is a dictionary of names, which knows nothing of files, loads or who came first.
"""

import hashlib
import random
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from pxd.admin.operations.model_settings import SettingsManager
from pxd.admin.operations.served_models import ServedModels
from pxd.api.access import model_permissions
from pxd.api_types.operations import VariantDefinition
from pxd.cluster.model_choice import ChoiceError
from pxd.models.errors import ModelError
from pxd.models.variant_config import read_origin_config
from pxd.serving.requests.generation import RequestError
from pxd.serving.requests.model_loader import ModelLoader
from pxd.settings import Settings
from pxd.store.core.wants import Priority, Want
from tests.models.gguf_files import write_gguf, write_ollama

from .home import Home, Machine

pytestmark = pytest.mark.slow

OLLAMA_NAMES = ("coder", "alice/coder", "pirate", "lawyer")
OWN_NAMES = ("red", "blue", "bob/red")
FILES = ("export", "download")


@dataclass
class Name:
    weights: str = ""
    system: str = ""
    base: str = ""
    """The name that it follows."""
    file: Path | None = None
    """The file that it is read from in place."""
    is_private: bool = False


def digest(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest() if path.exists() else ""


class History:
    def __init__(self, home: Home, seed: int) -> None:
        self.home = home
        self.anna = home.anna
        self.random = random.Random(seed)
        self.names: dict[str, Name] = {}
        self.ollama: dict[str, Name] = {}
        self.pins: list[str] = []
        self.log: list[str] = []
        self.samples = [
            write_gguf(home.root / f"{name}.gguf", lambda writer, name=name: writer.add_name(name))
            for name in "ab"
        ]
        (home.root / "files").mkdir()

    def pick(self, options) -> str:
        choice = self.random.choice(sorted(options)) if options else ""
        self.log[-1] += f" {choice}"
        return choice

    def pick_file(self) -> Path:
        return self.home.root / "files" / f"{self.pick(FILES)}.gguf"

    def followers(self, name: str) -> list[str]:
        return [other for other, entry in self.names.items() if entry.base == name]

    def manifest_of(self, name: str) -> Path:
        owner = name if "/" in name else f"library/{name}"
        return self.home.root / f"ollama/manifests/example.org/{owner}/latest"

    async def edit_in_ollama(self) -> None:
        name, weights = self.pick(OLLAMA_NAMES), self.pick(self.samples)
        system = f"Ollama's {len(self.log)}"
        self.manifest_of(name).parent.mkdir(parents=True, exist_ok=True)
        written = write_ollama(self.home.root / "ollama", weights, "new", system=system)
        written.rename(self.manifest_of(name))
        blob = self.home.root / f"ollama/blobs/sha256-{digest(weights)}"
        self.ollama[name] = Name(digest(weights), system, file=blob, is_private=True)
        if name not in self.names or self.names[name].is_private:
            self.names[name] = self.ollama[name]

    async def remove_in_ollama(self) -> None:
        if not (name := self.pick([name for name in self.ollama if not self.followers(name)])):
            return
        removed = self.ollama.pop(name)
        self.manifest_of(name).unlink()
        if all(other.weights != removed.weights for other in self.ollama.values()):
            removed.file.unlink()
        if name in self.names and self.names[name].is_private:
            del self.names[name]

    async def overwrite_file(self) -> None:
        self.pick_file().write_bytes(self.pick(self.samples).read_bytes())

    async def delete_file(self) -> None:
        self.pick_file().unlink(missing_ok=True)

    async def pull_file(self) -> None:
        if (file := self.pick_file()).exists():
            assert await self.anna.pull(file) == file.stem
            self.names[file.stem] = Name(digest(file), file=file)

    async def pull_from_ollama(self) -> None:
        if name := self.pick(self.ollama):
            assert await self.anna.pull(name) == name
            latest = self.ollama[name]
            self.names[name] = Name(latest.weights, latest.system, file=latest.file)

    async def create_from_file(self) -> None:
        if (file := self.pick_file()).exists():
            name, system = self.pick(OWN_NAMES), f"Created {len(self.log)}"
            await self.anna.variants.create(name, VariantDefinition(base=str(file), system=system))
            self.names[name] = Name(digest(file), system)

    async def copy(self) -> None:
        name = self.pick([name for name in OWN_NAMES if not self.followers(name)])
        if base := name and self.pick(self.names.keys() - {name}):
            await self.anna.variants.create(name, VariantDefinition(base=base), may_pull=False)
            self.names[name] = Name(base=self.names[base].base or base)

    async def pin(self) -> None:
        names = [name for name in self.names if not self.names[name].is_private]
        if name := self.pick([name for name in names if self.is_safe(name)]):
            machine = self.home.machines[self.pick(("anna", "ben"))]
            served = ServedModels(
                machine.cluster, machine.manager, None, machine.change_model_settings
            )
            if name in self.pins:
                await served.stop(name)
                self.pins.remove(name)
            else:
                assert (await served.pin(name)).model == name
                self.pins.append(name)

    async def remove(self) -> None:
        names = [name for name, entry in self.names.items() if not entry.is_private]
        if not (name := self.pick([name for name in names if name not in self.pins])):
            return
        machine = self.home.machines[self.pick(("anna", "ben"))]
        if self.followers(name):
            with pytest.raises(ChoiceError, match="nothing was removed"):
                await machine.remover.remove(name)
            return
        await machine.remover.remove(name)
        del self.names[name]
        if name in self.ollama:
            self.names[name] = self.ollama[name]

    async def restart(self) -> None:
        machine = self.home.machines[self.pick(("anna", "ben"))]
        await machine.stop()
        await machine.start()

    def expect(self, name: str) -> Name:
        return self.names[self.names[name].base or name]

    def is_safe(self, name: str) -> bool:
        """Whether the name's own weights still exist. Otherwise it may fail, but never lie."""
        entry = self.expect(name)
        return entry.file is None or digest(entry.file) == entry.weights

    async def ask(self, machine: Machine, name: str | None) -> tuple[str, str, str, str]:
        """Return the name that answers a request, its weights, its system prompt, and the load."""
        manager = machine.manager
        loader = ModelLoader(machine.cluster, Settings(data_dir=machine.files.root, name="x"))
        settings = SettingsManager(machine.cluster, machine, manager)
        daemon = SimpleNamespace(model_settings=settings, models=manager, loader=loader)
        model, variant = await model_permissions.resolve_permitted_model(None, daemon, name)
        model = await loader.find(model)
        want = Want(Priority.STAGE, model, manager.store.revision(model), "all", use_hub=False)
        async with manager.store.open(want) as files:
            weights = digest(files.directory / "model.gguf")
        config = await manager.store.config(model)
        if variant and variant.defaults.ollama:
            config = read_origin_config(variant.defaults.ollama)
        system = (variant.settings if variant else machine.table.for_model(model)).system
        return variant.name if variant else model, weights, system or config.modelfile.system, model

    async def check(self) -> None:
        # anna comes first, as only she notices what Ollama has changed.
        for name in self.names:
            await self.anna.manager.unpulled.use(name)
        await trio.sleep(11)
        for model in self.anna.table.choice.names:
            self.home.place({"anna": (0, 1)}, model)
        machine = self.home.ben if self.random.random() < 0.1 else self.anna
        loads = {}
        asked = self.random.sample(sorted(self.names), len(self.names))
        for name in [*asked, *([None] if self.pins else [])]:
            meant = name or self.pins[0]
            expected = self.expect(meant)
            try:
                with trio.fail_after(120):
                    *answer, load = await self.ask(machine, name)
            except (ModelError, RequestError):
                assert not self.is_safe(meant), f"{meant} fails"
                continue
            assert answer == [meant, expected.weights, expected.system]
            self.home.place({"anna": (0, 1)}, load)
            loads.setdefault(expected.weights, set()).add(load)
        # Only two files that were both pulled as they are may be loaded twice.
        if not set(FILES) <= self.names.keys():
            assert all(len(models) == 1 for models in loads.values()), loads
        for model in list(self.home.placements):
            self.home.place({}, model)
        await self.anna.manager.unpulled.list_all()
        table = self.home.ben.table
        assert {*table.sources, *table.variants} == {"demo", *self.names}


@pytest.mark.parametrize("seed", range(4))
async def test_each_name_answers_with_its_own_weights_and_prompt(
    clock: MockClock, home: Home, monkeypatch: pytest.MonkeyPatch, seed: int
):
    owner = SimpleNamespace(key=None, may_load=True)
    monkeypatch.setattr(model_permissions, "get_caller", lambda _: owner)
    monkeypatch.setattr(model_permissions, "sees_unpulled_models", lambda _: True)
    monkeypatch.setattr("pxd.serving.model_manager.tokenizers.Tokenizers.check_code", skip)
    monkeypatch.setattr("pxd.serving.model_manager.tokenizers.Tokenizers.run", skip)
    history = History(home, seed)
    actions = [
        *[history.edit_in_ollama, history.overwrite_file, history.create_from_file] * 2,
        *(history.remove_in_ollama, history.delete_file, history.pull_file, history.copy),
        *(history.pull_from_ollama, history.pin, history.pin, history.remove, history.restart),
    ]
    try:
        for action in history.random.choices(actions, k=30):
            history.log.append(action.__name__)
            await action()
            await history.check()
    finally:
        print("\n".join(history.log))


async def skip(*_: object) -> None:
    """These files have no vocabulary that a tokenizer could load."""
