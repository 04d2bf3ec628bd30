"""Where a model's files are taken from: what is here, other nodes, the hub."""

import shutil
import threading
from pathlib import Path
from typing import Any

import pytest
import trio

from pxd.cluster.membership.member_list import Member
from pxd.cluster.model_names import join_adapter
from pxd.cluster.model_spec import Revision
from pxd.cluster.plans import Epoch, ModelPlan, Plan
from pxd.cluster.records import Device, ModelChoice, ModelOnDisk, NodeRecord
from pxd.executors.protocol import ExecutorError
from pxd.models.describe import describe_files
from pxd.models.errors import DiskFull, ModelError, NoSuchModel, RemoteCodeRefused
from pxd.models.hub import hugging_face
from pxd.models.store.files_digest import digest_files
from pxd.models.store.manifest import METADATA_PATTERNS
from tests.models.adapters import write_peft
from tests.models.files import keep_part, model_shapes, write_model, write_random
from tests.models.gguf_files import write_gguf, write_ollama
from tests.serving.model_manager.fake_source import HUB, FakeFetcher, Source
from tests.tiny_models import save_code_tokenizer, save_tokenizer


class Hub:
    def __init__(self, patch: pytest.MonkeyPatch, directory: Path) -> None:
        self.directory = directory
        self.asked: list[tuple[Any, ...]] = []
        self.cached: Path | None = None
        patch.setattr(hugging_face, "fetch_metadata", self.fetch_metadata)
        patch.setattr(hugging_face, "fetch_layers", self.fetch_layers)
        patch.setattr(hugging_face, "find_cached_directory", lambda *_: self.cached)

    def fetch_metadata(
        self, name: str, progress: Any = None, revision: str = "", *, code: bool = False
    ) -> Path:
        self.asked.append((name, revision, *(["code"] if code else [])))
        return self.directory

    def fetch_layers(
        self, name: str, start: int, end: int | None, progress: Any, revision: str, vision: bool
    ) -> Path:
        self.asked.append((name, start, end, revision))
        progress(1.0)
        return self.directory


@pytest.fixture
def there(tmp_path: Path) -> Path:
    return write_random(tmp_path / "there")


@pytest.fixture
def hub(monkeypatch: pytest.MonkeyPatch, there: Path) -> Hub:
    return Hub(monkeypatch, there)


@pytest.mark.usefixtures("hub_cache")
async def test_a_snapshot_without_a_template_is_completed_once(
    nursery: trio.Nursery, tmp_path: Path, hub: Hub, monkeypatch: pytest.MonkeyPatch
) -> None:
    """transformers' tokenizers do not fetch chat_template.json."""
    asked: list[tuple[Any, ...]] = []
    monkeypatch.setattr(hugging_face, "fetch_files", lambda *given: asked.append(given))
    hub.cached = write_random(tmp_path / "tiny/snapshots/c0ffee")
    source = Source(nursery, tmp_path, FakeFetcher(None))
    for _ in range(2):
        await source.specs.describe(HUB)
    assert asked == [(HUB, METADATA_PATTERNS, "c0ffee")]


async def test_what_is_here_needs_nobody(
    nursery: trio.Nursery, tmp_path: Path, hub: Hub, there: Path
) -> None:
    fetcher = FakeFetcher(there)
    hub.cached = there
    source = Source(nursery, tmp_path, fetcher)
    await source.specs.describe(HUB)
    await source.specs.describe(HUB)
    assert source.described == [there]
    assert await source.fetch_layers(0, 4) == there
    assert (fetcher.asked, hub.asked) == ([], [])


async def test_other_nodes_are_asked_before_the_hub(
    nursery: trio.Nursery, tmp_path: Path, hub: Hub, there: Path
) -> None:
    fetcher = FakeFetcher(there)
    source = Source(nursery, tmp_path, fetcher, Revision("f", "c0ffee"))
    await source.specs.describe(HUB)
    assert await source.fetch_layers(1, 3, "f") == there
    assert fetcher.asked == [(HUB, "f"), (HUB, "f", 1, 3)]
    assert hub.asked == []


async def test_the_hub_is_not_asked_for_a_model_on_demand(
    nursery: trio.Nursery, tmp_path: Path, hub: Hub
) -> None:
    source = Source(nursery, tmp_path, FakeFetcher(None))
    source.cluster.plan = Plan(Epoch(1, "a", 2), (ModelPlan(name=HUB, on_demand=True),))
    with pytest.raises(ModelError, match="requests do not start downloads"):
        await source.specs.describe(HUB)
    with pytest.raises(ModelError, match="requests do not start downloads"):
        await source.models.fetch_verified(HUB, "f", 1, 3, lambda done, words="": None, hub=False)
    assert hub.asked == []
    await source.models.choose(HUB)
    assert hub.asked


async def test_the_hub_is_asked_for_the_revision_of_the_plan(
    nursery: trio.Nursery, tmp_path: Path, hub: Hub, there: Path
) -> None:
    source = Source(nursery, tmp_path, FakeFetcher(None), Revision("f", "c0ffee"))
    await source.specs.describe(HUB)
    assert await source.fetch_layers(1, 3, "f") == there
    fetcher = FakeFetcher(there)
    fetcher.refuses = ModelError("nobody can")
    assert (
        await Source(nursery, tmp_path, fetcher, Revision("f", "c0ffee")).fetch_layers(1, 3, "f")
        == there
    )
    assert hub.asked == [(HUB, "c0ffee"), (HUB, 1, 3, "c0ffee"), (HUB, 1, 3, "c0ffee")]


@pytest.mark.usefixtures("hub_cache")
async def test_another_model_at_the_same_path_is_not_taken(
    nursery: trio.Nursery, tmp_path: Path, hub: Hub, there: Path
) -> None:
    hub.cached = write_model(tmp_path / "tiny/snapshots/another", model_shapes(tied=True))
    fetcher = FakeFetcher(there)
    fingerprint = describe_files(there).fingerprint
    assert await Source(nursery, tmp_path, fetcher).fetch_layers(0, 4, fingerprint) == there
    assert fetcher.asked == [(HUB, fingerprint, 0, 4)]


async def test_what_came_before_is_taken_again(
    nursery: trio.Nursery, tmp_path: Path, hub: Hub, there: Path
) -> None:
    fetcher = FakeFetcher(there)
    source = Source(nursery, tmp_path, fetcher)
    checkpoint = describe_files(there)
    part = keep_part(HUB, there, tmp_path / "cache", checkpoint.tensors_for(1, 3))
    await source.specs.describe(HUB)
    assert source.described == [part]
    assert await source.fetch_layers(1, 3, checkpoint.fingerprint) == part
    assert await source.fetch_layers(1, 3) == part
    assert fetcher.asked == []
    assert await source.fetch_layers(0, 3, checkpoint.fingerprint) == there
    assert await source.fetch_layers(1, 3, "of another") == there
    assert len(fetcher.asked) == 2


async def test_a_model_that_nobody_has(nursery: trio.Nursery, tmp_path: Path) -> None:
    fetcher = FakeFetcher(None)
    source = Source(nursery, tmp_path, fetcher)
    with pytest.raises(ModelError, match=r"there is no model '/gone'.*; no other node offers it"):
        await source.specs.describe("/gone")
    fetcher.directory, fetcher.refuses = tmp_path, ModelError("anna sent damaged bytes")
    with pytest.raises(ModelError, match=r"^anna sent damaged bytes$"):
        await source.models.fetch_layers("/gone", "", 0, 1, lambda done, words="": None)


async def test_with_a_full_disk_the_hub_is_not_asked(
    nursery: trio.Nursery, tmp_path: Path, hub: Hub, there: Path
) -> None:
    fetcher = FakeFetcher(there)
    fetcher.refuses = DiskFull("no space left")
    source = Source(nursery, tmp_path, fetcher)
    with pytest.raises(ModelError, match=r"^no space left$"):
        await source.fetch_layers(0, 1)
    with pytest.raises(ModelError, match=r"^no space left$"):
        await source.specs.describe(HUB)
    assert hub.asked == []


async def test_what_is_not_wanted_any_more_does_not_go_on_coming(
    nursery: trio.Nursery, tmp_path: Path, hub: Hub, monkeypatch: pytest.MonkeyPatch
) -> None:
    ended: list[bool] = []
    over = threading.Event()

    def fetch_layers(_name: str, _start: int, _end: int, report: Any, *_: object) -> Path:
        try:
            for part in range(1000):
                report(part / 1000)
        except ModelError:
            ended.append(True)
        finally:
            over.set()
        return tmp_path

    monkeypatch.setattr(hugging_face, "fetch_layers", fetch_layers)
    with trio.CancelScope() as scope:
        stop = lambda done, words="": scope.cancel()  # noqa: E731
        await Source(nursery, tmp_path, FakeFetcher(None)).models.fetch_layers(HUB, "", 0, 1, stop)
    await trio.to_thread.run_sync(over.wait, 30)
    assert ended == [True]


async def test_a_model_without_a_tokenizer_is_refused_until_it_has_one(
    nursery: trio.Nursery, tmp_path: Path
) -> None:
    source = Source(nursery, tmp_path, FakeFetcher(None))
    path = write_model(tmp_path / "model")
    with pytest.raises(ModelError, match="has no tokenizer"):
        await source.specs.describe(str(path))
    save_tokenizer(path)
    for _ in range(2):
        assert (await source.specs.describe(str(path))).cost.layers == 6
    assert source.described == [path]


async def test_a_tokenizer_that_is_code_needs_leave(nursery: trio.Nursery, tmp_path: Path) -> None:
    path = save_code_tokenizer(write_model(tmp_path / "model"))
    stranger = Source(nursery, tmp_path, FakeFetcher(None), trusted=("acme/other",))
    await stranger.specs.describe(str(path))
    with pytest.raises(RemoteCodeRefused, match=f"pxd pin {path} --trust-remote-code"):
        await stranger.tokenizers.check_code(str(path))
    gone = str(tmp_path / "gone")
    misled = Source(nursery, tmp_path, FakeFetcher(None), trusted=(gone,))
    misled.cluster.local_sources[str(path)] = gone
    with pytest.raises(RemoteCodeRefused):
        await misled.tokenizers.tokenizer(str(path))
    assert not (path / "ran").exists()
    friend = Source(nursery, tmp_path, FakeFetcher(None), trusted=(str(path),))
    await friend.specs.describe(str(path))
    await friend.tokenizers.check_code(str(path))
    assert (path / "ran").exists()


async def test_code_comes_from_its_makers_and_from_no_other_node(
    nursery: trio.Nursery, tmp_path: Path, hub: Hub
) -> None:
    fetched = save_code_tokenizer(write_model(tmp_path / "fetched"))
    hub.directory = save_code_tokenizer(write_model(tmp_path / "makers"))
    source = Source(nursery, tmp_path, FakeFetcher(fetched), trusted=(HUB,))
    await source.tokenizers.tokenizer(HUB)
    assert hub.asked == [(HUB, "", "code")]
    assert (hub.directory / "ran").exists()
    # What the cluster serves is a directory of another node, though it has the name.
    source = Source(
        nursery, tmp_path, FakeFetcher(fetched), Revision("f", files_digest="m"), (HUB,)
    )
    with pytest.raises(RemoteCodeRefused):
        await source.tokenizers.tokenizer(HUB)
    assert not (fetched / "ran").exists()


async def test_a_short_name_means_its_repository_unless_a_model_has_it(
    nursery: trio.Nursery, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "pxd.serving.model_manager.source_resolver.find_local_model", lambda _, **__: None
    )
    source = Source(nursery, tmp_path, FakeFetcher(tmp_path))
    repository = "mlx-community/Qwen3-8B-4bit"
    assert await source.models.locate("qwen3:8b") == repository
    choice = ModelChoice(1, "a", ("Qwen3-8B",), sources=(("Qwen3-8B", "Qwen/Qwen3-8B"),))
    source.cluster.update(choice=choice)
    assert await source.models.locate("qwen3:8b") == "Qwen/Qwen3-8B", "it is served already"
    source.cluster.local_sources["qwen3:8b"] = "/data/manifests/registry.ollama.ai/library/qwen3/8b"
    assert await source.models.locate("qwen3:8b") == "qwen3:8b"


async def test_a_short_name_takes_gguf_if_the_hub_has_it_and_says_which(
    nursery: trio.Nursery, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    on_hub = {"unsloth/Qwen3-8B-GGUF:UD-Q4_K_XL"}
    failure: ModelError = NoSuchModel("it is gone")

    def find(name: str) -> str:
        if name not in on_hub:
            raise failure
        return name

    monkeypatch.setattr(
        "pxd.serving.model_manager.source_resolver.find_local_model", lambda _, **__: None
    )
    monkeypatch.setattr("pxd.serving.model_manager.source_resolver.resolve_hub_source", find)
    source, notes = Source(nursery, tmp_path, FakeFetcher(None)), list[str]()
    source.cluster.update(devices=(Device(executors=("llama.cpp", "torch"), offer=64 << 30),))
    assert await source.models.locate("qwen3:8b", notes=notes) in on_hub
    assert on_hub.pop() in notes.pop()
    assert await source.models.locate("qwen3:8b", notes=notes) == "Qwen/Qwen3-8B-AWQ"
    assert "it is gone" in notes.pop()
    failure = ModelError("Hugging Face cannot be reached")
    with pytest.raises(ModelError, match=r"^Hugging Face cannot be reached$"):
        await source.models.locate("qwen3:8b", notes=notes)
    assert notes == []


async def test_a_file_of_another_program_is_taken_only_if_pxd_can_run_it(
    nursery: trio.Nursery, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("OLLAMA_MODELS", str(tmp_path))
    models, notes = Source(nursery, tmp_path, FakeFetcher(None)).models, list[str]()
    write_gguf(file := tmp_path / "a.gguf")
    manifest = tmp_path / "manifests/registry.ollama.ai/library/qwen3/8b"
    manifest.parent.mkdir(parents=True)
    write_ollama(tmp_path, file).rename(manifest)
    assert (await models.locate("qwen3:8b", notes=notes), notes) == (str(manifest), [])
    file.write_bytes(file.read_bytes()[:-1000])
    write_ollama(tmp_path, file).rename(manifest)
    assert await models.locate("qwen3:8b", notes=notes) == "mlx-community/Qwen3-8B-4bit"
    assert "Ollama has qwen3:8b, but pxd cannot run that file" in notes[0]
    assert "damaged or incomplete" in notes[0]
    manifest.rename(manifest.with_name("mine"))
    with pytest.raises(ModelError, match=r"Ollama has qwen3:mine.*pxd search"):
        await models.locate("qwen3:mine")


async def test_what_was_put_in_the_place_of_a_model_is_described_anew(
    nursery: trio.Nursery, tmp_path: Path
) -> None:
    source = Source(nursery, tmp_path, FakeFetcher(None))
    path = write_model(tmp_path / "model")
    save_tokenizer(path)
    await source.specs.describe(str(path))
    write_model(path, model_shapes(layers=5), {"num_hidden_layers": 5})
    await source.specs.describe(str(path))
    assert source.described == [path] * 2


def keep_old(tmp_path: Path, name: str) -> Path:
    """What came from another node before people replaced the files there."""
    old = write_random(tmp_path / "old", seed=1)
    save_tokenizer(old)
    tensors = describe_files(old).tensors_for(0, 4)
    return keep_part(name, old, tmp_path / "cache", tensors)


async def test_the_directory_of_another_node_counts_more_than_what_came_from_it(
    nursery: trio.Nursery, tmp_path: Path, there: Path
) -> None:
    save_tokenizer(there)
    name = str(tmp_path / "there on anna")
    old = keep_old(tmp_path, name)
    fetcher = FakeFetcher(there)
    source = Source(nursery, tmp_path, fetcher)
    await source.specs.describe(name)
    fetcher.own = {"anna": ModelOnDisk(name, digest_files(there), True)}
    assert await source.models.choose(name) == source.library.identify(name, there)
    assert (source.described, fetcher.asked) == ([old], [(name, "", digest_files(there))])


async def test_a_name_means_the_files_that_were_chosen_last(
    nursery: trio.Nursery, tmp_path: Path
) -> None:
    source, name = Source(nursery, tmp_path, FakeFetcher(None)), str(tmp_path / "model")
    save_tokenizer(write_random(tmp_path / "model"))
    cluster = source.cluster
    cluster.model_settings = cluster.model_settings.with_revision(
        0, name, await source.models.choose(name)
    )
    write_random(tmp_path / "model", seed=1)
    with pytest.raises(ModelError, match="pxd pull"):
        await source.specs.describe(name)
    assert await source.specs.describe(name, await source.models.choose(name))


async def test_a_directory_with_other_weights_than_are_served_is_refused(
    nursery: trio.Nursery, tmp_path: Path, there: Path
) -> None:
    own = write_random(tmp_path / "own", seed=1)
    served = describe_files(there).fingerprint
    source = Source(nursery, tmp_path, FakeFetcher(None))
    with pytest.raises(ModelError, match="own has changed since it was last pulled"):
        await source.models.fetch_layers(str(own), served, 0, 2, lambda done, words="": None)


async def test_a_model_that_only_other_nodes_may_run_gets_its_adapter(
    nursery: trio.Nursery, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refuse(*_: object) -> None:
        raise ExecutorError("not with this executor")

    monkeypatch.setattr(Source, "describe", refuse)
    shapes = {"lora_A.weight": (4, 128), "lora_B.weight": (128, 4)}
    names = {f"model.layers.0.self_attn.q_proj.{part}": size for part, size in shapes.items()}
    write_peft(tmp_path / "sql", names)
    source = Source(nursery, tmp_path, FakeFetcher(None))
    source.cluster.local_sources["sql"] = join_adapter("demo", str(tmp_path / "sql"))
    with pytest.raises(ExecutorError, match="not with this executor"):
        await source.specs.check("sql")
    other = Member(NodeRecord(id="b", name="b", seniority=2, software="other"), "alive", 0, 0)
    monkeypatch.setitem(source.cluster.members, "b", other)  # type: ignore[arg-type]
    await source.specs.check("sql")
    assert source.library.store.find("sql") is not None


async def test_a_gguf_model_takes_no_adapter(nursery: trio.Nursery, tmp_path: Path) -> None:
    models = Source(nursery, tmp_path, FakeFetcher(None)).models
    with pytest.raises(ModelError, match="--adapter needs the model's safetensors"):
        await models.locate(join_adapter("acme/other-GGUF:Q4_K_M", str(tmp_path)))


async def test_a_copy_with_an_adapter_outlives_its_original(
    nursery: trio.Nursery, tmp_path: Path
) -> None:
    adapter = tmp_path / "sql"
    shapes = {"lora_A.weight": (4, 128), "lora_B.weight": (128, 4)}
    names = {f"model.layers.0.self_attn.q_proj.{part}": size for part, size in shapes.items()}
    write_peft(adapter, names)
    source = Source(nursery, tmp_path, FakeFetcher(None))
    source.cluster.local_sources["sql"] = join_adapter("demo", str(adapter))
    made = await source.models.choose("sql")
    await source.specs.describe("sql")
    [_, copy] = source.described
    assert made.fingerprint == describe_files(copy).fingerprint
    write_peft(adapter, names, lora_alpha=1)
    # A user who asks gets an error; a node that only restarts goes on with what it has.
    with pytest.raises(ModelError, match="pxd rm sql"):
        await source.models.choose("sql")
    assert (await source.specs.describe("sql")).revision == made
    shutil.rmtree(adapter)
    assert await source.models.choose("sql") == made
    source.cluster.local_sources["own"] = join_adapter("own", str(adapter))
    with pytest.raises(ModelError, match="there is no model 'own'"):
        await source.models.choose("own")
