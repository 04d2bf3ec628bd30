"""What a user types becomes a list of files, or an error that says what to do."""

import json
from pathlib import Path

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from pxd.cluster.model_choice import ChoiceError
from pxd.cluster.model_names import join_adapter
from pxd.cluster.records import Device
from pxd.models.errors import ModelError, RemoteCodeRefused
from pxd.store.core.manifest import File, HubPath, Manifest
from pxd.store.importers.hub import import_hub
from pxd.store.transfer.hub_errors import redact_error
from tests.models.adapters import write_peft
from tests.models.files import write_model
from tests.models.gguf_files import write_gguf, write_ollama
from tests.serving.views import configure
from tests.store.home import MODEL, Home, open_home
from tests.support.tiny_models import save_code_tokenizer

LORA = {
    "model.layers.0.self_attn.q_proj.lora_A.weight": (4, 128),
    "model.layers.0.self_attn.q_proj.lora_B.weight": (128, 4),
}


@pytest.mark.parametrize(
    ("name", "advice"),
    [
        ("acme/gated", "accept its terms"),
        ("acme/private", "set HF_TOKEN"),
        ("acme/blocked", "status 403"),
        ("nonsense", "pxd search"),
        ("../tiny", "there is no model"),
        ("/no/such.gguf", "if it was moved"),
    ],
)
async def test_pull_of_gated_private_or_missing_model_fails_with_advice(
    clock: MockClock, home: Home, name: str, advice: str
) -> None:
    with pytest.raises(ChoiceError, match=advice):
        await home.anna.pull(name)


def test_redact_error_removes_url_password_and_signature() -> None:
    assert "secret" not in redact_error(OSError("https://me:secret@mirror/a?Signature=secret"))


@pytest.mark.parametrize(
    "change",
    [
        {"name": "../config.json"},
        {"name": "code.py"},
        {"name": ".pxd/incomplete"},
        {"sha256": "../" * 21 + "a"},
        {"size": 1 << 30, "header_size": 1 << 30},
        {"header_size": 0},
        {"hub": HubPath("a/b", "c0ffee", "../../token")},
    ],
    ids=str,
)
def test_manifest_check_rejects_unsafe_paths_and_bad_sizes(change: dict[str, object]) -> None:
    file = File("config.json", 2, "a" * 64, 2)
    Manifest((file,)).check()
    with pytest.raises(ModelError):
        Manifest((replace(file, **change),)).check()


async def test_unrelated_repository_files_do_not_change_revision(
    clock: MockClock, home: Home
) -> None:
    directory = home.upload(shards=2)
    revision = import_hub(MODEL)[1].manifest.revision
    for name in ("README.md", "code.py", "model-old.safetensors"):
        (directory / name).write_text("new")
    assert import_hub(MODEL)[1].manifest.revision == revision


async def test_pull_ignores_safetensors_index_that_names_missing_shards(
    clock: MockClock, home: Home
) -> None:
    index = {"weight_map": {"old": "model-gone.safetensors"}}
    (home.upload() / "model.safetensors.index.json").write_text(json.dumps(index))
    await home.anna.pull()
    assert home.anna.copy().is_whole


async def test_offline_pull_uses_hugging_face_cache(
    clock: MockClock, home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    home.cache(home.upload())
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    assert await home.anna.pull() == MODEL
    assert "Could not look for an update" in (await home.anna.manager.pull(MODEL)).notes[0]


async def test_short_name_with_missing_gguf_lists_tags_without_switching_format(
    clock: MockClock, home: Home
) -> None:
    home.anna.cluster.update(devices=(Device(executors=("llama.cpp", "torch"), offer=64 << 30),))
    home.upload(name="Qwen/Qwen3-8B-AWQ")
    home.hub.publish("unsloth/Qwen3-8B-GGUF", write_gguf(home.root / "b/a-Q5_K_M.gguf").parent)
    with pytest.raises(ChoiceError, match=r"one of Q5_K_M.*pxd pull unsloth/Qwen3-8B-GGUF:TAG"):
        await home.anna.pull("qwen3:8b")
    assert "qwen3:8b" not in home.table.sources
    home.hub.publish("unsloth/Qwen3-8B-GGUF", write_gguf(home.root / "a/a-UD-Q4_K_XL.gguf").parent)
    await home.anna.pull("qwen3:8b")
    assert home.table.sources["qwen3:8b"] == "unsloth/Qwen3-8B-GGUF:UD-Q4_K_XL"


@pytest.mark.slow
@pytest.mark.parametrize("is_damaged", [False, True])
async def test_pull_reuses_local_ollama_model_unless_it_is_damaged(
    clock: MockClock, home: Home, is_damaged: bool
) -> None:
    home.upload(name="mlx-community/Qwen3-8B-4bit")
    manifest = home.root / "ollama/manifests/registry.ollama.ai/library/qwen3/8b"
    manifest.parent.mkdir(parents=True)
    file = write_gguf(home.root / "a.gguf")
    file.write_bytes(file.read_bytes()[: -1000 if is_damaged else None])
    write_ollama(home.root / "ollama", file, system="Be brief.").rename(manifest)
    pulled = await home.anna.manager.pull("qwen3:8b")
    assert any("pxd cannot run that file" in note for note in pulled.notes) == is_damaged
    config = await home.ben.store.config("qwen3:8b")
    assert config.modelfile.system == ("" if is_damaged else "Be brief.")


async def test_pull_updates_a_model_whose_manifest_ollama_has_moved(
    clock: MockClock, home: Home
) -> None:
    root = home.root / "ollama"
    root.mkdir()
    file = write_gguf(home.root / "a.gguf")
    write_ollama(root, file, system="Be brief.")
    await home.anna.pull("tiny")
    write_ollama(root, file, system="Be kind.")
    (root / "manifests").rename(root / "manifests-v2")
    assert await home.anna.pull("tiny") == "tiny"
    await trio.sleep(60)
    assert (await home.anna.store.config("tiny")).modelfile.system == "Be kind."


@pytest.mark.slow
async def test_pull_merges_lora_adapter_into_a_separate_model(tmp_path: Path) -> None:
    write_peft(adapter := tmp_path / "sql", LORA)
    async with open_home(tmp_path) as home:
        home.hub.publish("acme/sql", adapter)
        source = join_adapter("demo", "acme/sql")
        assert await home.anna.pull(source) == "sql"
        before = home.table.revision_of("sql")
        await home.anna.pull(source)
        (adapter / "adapter_model.safetensors").write_bytes(bytes(100))
        with pytest.raises(ChoiceError, match=r"merging its adapter failed: .* is damaged"):
            await home.anna.pull(source)
        await home.ben.pull("sql")
        assert (home.table.revision_of("sql"), home.ben.copy("sql").is_whole) == (before, True)
        assert not [*home.anna.store.disk.scratch.iterdir()]
        with pytest.raises(ChoiceError, match="instead of a GGUF file"):
            await home.anna.pull(join_adapter(str(write_gguf(tmp_path / "a.gguf")), str(adapter)))


@pytest.mark.slow
@pytest.mark.parametrize("is_local", [False, True])
async def test_remote_code_runs_only_where_it_is_trusted(tmp_path: Path, is_local: bool) -> None:
    directory = save_code_tokenizer(write_model(tmp_path / "own"))
    source = str(directory) if is_local else MODEL
    async with open_home(tmp_path) as home:
        home.hub.publish(MODEL, directory)
        with pytest.raises(RemoteCodeRefused, match=f"pxd pin {source} --trust-remote-code"):
            await home.anna.manager.choose(source, [])
        assert not [*tmp_path.rglob("ran")]
        await home.anna.cluster.save(trusted=(source,))
        name = await home.anna.manager.choose(source, [])
        assert [*tmp_path.rglob("ran")]

        await home.ben.cluster.save(trusted=(source,))
        (directory / "added_tokens.json").write_text("{}")
        with pytest.raises(ModelError, match=r"has changed|not on the main branch"):
            await home.ben.manager.tokenizers.tokenizer(name)


async def test_pin_rejects_model_whose_context_setting_is_too_large(
    clock: MockClock, home: Home
) -> None:
    home.upload()
    configure(home.anna.cluster, MODEL, {"context": 1 << 20})
    with pytest.raises(ModelError, match="--context"):
        await home.anna.manager.choose(MODEL, [])
