"""Each name keeps its own weights and defaults; see also `test_name_histories.py`."""

import json
from pathlib import Path

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from pxd.api_types.operations import VariantDefinition
from pxd.cluster.aliases import OllamaOrigin, Variant
from pxd.cluster.model_choice import ChoiceError, ModelChoice, pin_model
from pxd.cluster.variant_migration import migrate_variants
from pxd.models.errors import ModelError
from pxd.serving.requests.find_model import default_model, default_name, find_model
from pxd.serving.requests.generation import UnknownModel
from pxd.store.pulls import Request
from pxd.store.stored import stored_models
from tests.models.gguf_files import write_gguf, write_ollama

from .home import MODEL, Home, Machine


def add_to_ollama(home: Home, name: str, weights: str = "a", **layers: str) -> Path:
    file = write_gguf(home.root / f"{weights}.gguf", lambda writer: writer.add_name(weights))
    return write_ollama(home.root / "ollama", file, name, **layers)


def variants(machine: Machine) -> dict[str, str]:
    return {name: variant.model for name, variant in machine.table.variants.items()}


def models(machine: Machine) -> set[str]:
    return machine.table.sources.keys() - {"demo"}


async def system_of(machine: Machine, name: str) -> str:
    return (await machine.manager.variants.config(name)).modelfile.system


async def pull_three(home: Home) -> None:
    for name, layers in {
        "pirate": {"system": "Arr."},
        "terse": {"system": "No."},
        "bare": {},
    }.items():
        add_to_ollama(home, name, **layers)
        await home.anna.pull(name)


async def change(machine: Machine, name: str, **values: object) -> None:
    await machine.change_model_settings(lambda table: table.with_changes(1, name, values, {}))


async def test_siblings_share_a_load_and_its_settings_but_no_defaults(clock: MockClock, home: Home):
    await pull_three(home)
    await change(home.anna, "terse", top_k=1, context=512)
    add_to_ollama(home, "late")
    await home.anna.pull("late")
    home.place({"anna": (0, 1)}, "terse")
    for name in ("pirate", "bare", "late"):
        variant = await home.ben.manager.loads.resolve(name)
        assert (variant.model, variant.settings.top_k, variant.settings.context) == (
            "terse",
            None,
            512,
        )


async def test_requests_that_come_together_choose_one_load(clock: MockClock, home: Home):
    await pull_three(home)
    assert await home.anna.manager.loads.resolve("terse") is None
    assert (await home.anna.manager.loads.resolve("bare")).model == "terse"


async def test_more_names_than_a_record_lists_all_serve(
    clock: MockClock, home: Home, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("pxd.store.inventory.MAX_MODELS", 1)
    await pull_three(home)
    await trio.sleep(20)
    anna = home.anna
    assert not anna.cluster.record.problem
    stored = stored_models(anna.cluster.live_records(), anna.table)
    assert {model.name for model in stored if model.complete} >= {"pirate", "terse", "bare"}
    assert (await anna.manager.loads.resolve("terse")).model == "bare"


async def test_pull_takes_an_edit_keeps_what_was_set_and_names_variants(
    clock: MockClock, home: Home
):
    await pull_three(home)
    await change(home.anna, "terse", top_k=1)
    await home.anna.variants.create("copy", VariantDefinition(base="terse"))
    add_to_ollama(home, "terse", system="Yes.", template="Translate: {{ .Prompt }}")
    assert await system_of(home.anna, "terse") == "No."
    pulled = await home.anna.manager.pull("terse")
    assert pulled.name == "terse"
    assert "change with it: copy" in pulled.notes[0]
    assert "TEMPLATE" in pulled.notes[1]
    assert await system_of(home.anna, "terse") == "Yes."
    assert home.anna.table.variants["copy"].settings.top_k == 1


async def test_a_switch_between_variants_keeps_the_name(clock: MockClock, home: Home):
    await pull_three(home)
    anna = home.anna
    await anna.variants.create("copy", VariantDefinition(base="bare"))
    table = anna.table.with_choice(1, ModelChoice(("terse",)), "terse")
    table = table.with_choice(2, pin_model(table.pinned, "copy", only=True), "copy", only=True)
    assert table.choice == ModelChoice(("bare",))
    table = table.with_switch_ended(table.choice)
    assert table.pinned == ModelChoice(("copy",))
    assert table.without_variant(3, "copy").choice == ModelChoice()


async def test_a_cancelled_download_takes_its_variants_along(clock: MockClock, home: Home):
    home.upload()
    await home.anna.variants.create("poet", VariantDefinition(base=MODEL, system="Rhyme."))
    await home.anna.manager.pulls.cancel(MODEL)
    assert (models(home.anna), variants(home.anna)) == (set(), {})
    assert home.anna.table.for_model("poet").system is None


async def test_use_is_private_and_follows_ollama_until_a_pull(clock: MockClock, home: Home):
    anna, unpulled = home.anna, home.anna.manager.unpulled
    pirate = add_to_ollama(home, "pirate", system="Arr.")
    terse = add_to_ollama(home, "terse", system="No.")
    for name in ("Pirate:latest", "terse", "absent"):
        await unpulled.use(name)
    assert home.ben.table.private_names == {"pirate", "terse"}
    add_to_ollama(home, "terse", system="Yes.")
    await unpulled.use("terse")
    assert await system_of(anna, "terse") == "Yes."
    with pytest.raises(ChoiceError, match="only the owner"):
        await anna.pull("terse", hub_only=True)
    await anna.pull("terse")
    assert home.ben.table.private_names == {"pirate"}

    await anna.remover.remove("terse")
    pirate.unlink(), terse.unlink()
    await unpulled.use("pirate")
    assert not models(anna)


async def test_use_refuses_a_template_of_the_users_own(clock: MockClock, home: Home):
    add_to_ollama(home, "french", template="Translate into French: {{ .Prompt }}")
    with pytest.raises(ChoiceError, match=r"TEMPLATE.*`pxd pull french`"):
        await home.anna.manager.unpulled.use("french")
    assert not models(home.anna)


async def test_use_refuses_an_edited_template_that_handles_tools(clock: MockClock, home: Home):
    template = "{{ if .Tools }}Call functions.{{ end }}{{ .Prompt }}"
    add_to_ollama(home, "base", template=template)
    for name, text in {"kept": template, "french": f"Translate: {template}"}.items():
        manifest = add_to_ollama(home, name, template=text)
        content = json.loads(manifest.read_text())
        content["layers"][0]["from"] = "base:latest"
        manifest.write_text(json.dumps(content))
    assert await home.anna.manager.unpulled.use("kept")
    with pytest.raises(ChoiceError, match="TEMPLATE"):
        await home.anna.manager.unpulled.use("french")


async def test_a_model_that_ollama_removed_only_serves_its_variants(clock: MockClock, home: Home):
    manifest = add_to_ollama(home, "base")
    await home.anna.variants.create("copy", VariantDefinition(base="base"))
    assert default_name(home.anna.cluster) == "copy"
    manifest.unlink()
    with pytest.raises(ChoiceError, match="no model 'base'"):
        await home.anna.manager.unpulled.use("base")
    assert await home.anna.manager.unpulled.use("copy")


async def test_create_copies_a_file_once_and_rm_frees_it(clock: MockClock, home: Home):
    anna = home.anna
    file = write_gguf(home.root / "files/tutor.gguf")
    for name in ("tutor", "coach"):
        created = await anna.variants.create(name, VariantDefinition(base=str(file), system=name))
        assert (created.name, created.model) == (name, name)
    [blob] = anna.files.store.glob(f"blobs/{'?' * 64}")
    assert (blob.read_bytes(), blob.stat().st_nlink) == (file.read_bytes(), 1)
    await anna.remover.remove("tutor")
    assert blob.exists()
    await anna.remover.remove("coach")
    assert (blob.exists(), file.exists()) == (False, True)
    assert anna.table.for_model("coach").system is None


async def test_created_weights_and_their_prompt_appear_together(
    clock: MockClock, home: Home, monkeypatch: pytest.MonkeyPatch
):
    anna = home.anna
    seen = set()
    replicate = home.replicate

    def watch() -> None:
        replicate()
        if revision := home.ben.table.revision_of("tutor"):
            seen.add((revision, home.ben.table.for_model("tutor").system))

    monkeypatch.setattr(home, "replicate", watch)
    created = set()
    for run in ("first", "second"):
        file = write_gguf(home.root / "files/tutor.gguf", lambda w, run=run: w.add_name(run))
        await anna.variants.create("tutor", VariantDefinition(base=str(file), system=run))
        created.add((anna.table.revision_of("tutor"), run))
    assert seen == created


async def test_without_room_create_reads_in_place_and_fails_clearly(
    clock: MockClock, home: Home, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("pxd.store.disk.own_copies._clone", lambda *_: False)
    anna = home.anna
    anna.capacity = 0
    file = write_gguf(home.root / "files/tuned.gguf")
    created = await anna.variants.create("tutor", VariantDefinition(base=str(file)))
    assert f"reads {file} in place" in created.notes[-1]
    write_gguf(file, lambda writer: writer.add_name("the next run"))
    await trio.sleep(20)
    with pytest.raises(UnknownModel, match="changed or deleted"):
        find_model(anna.cluster, "tutor")


async def test_num_ctx_is_taken_up_to_the_context_of_the_model(clock: MockClock, home: Home):
    file = write_gguf(home.root / "files/tuned.gguf")

    def definition(context: int) -> VariantDefinition:
        return VariantDefinition(base=str(file), parameters={"num_ctx": context, "num_gpu": 9})

    with pytest.raises(ChoiceError, match="`pxd set tutor --context 65`"):
        await home.anna.variants.create("tutor", definition(65))
    assert not models(home.anna)
    created = await home.anna.variants.create("tutor", definition(64))
    assert "num_gpu" in created.notes[0]
    assert "a context of 64" in created.notes[1]


async def test_a_model_answers_to_ollamas_name_for_the_hub(clock: MockClock, home: Home):
    manifest = home.root / "ollama/manifests/hf.co/acme/Tiny-GGUF/Q4_K_M"
    manifest.parent.mkdir(parents=True)
    add_to_ollama(home, "bare").rename(manifest)
    name = "hf.co/acme/Tiny-GGUF:Q4_K_M"
    assert await home.anna.manager.unpulled.use(name)
    assert (await home.anna.remover.remove(name)).model == "acme/Tiny-GGUF:Q4_K_M"


async def test_an_unpulled_model_is_never_the_default(clock: MockClock, home: Home):
    add_to_ollama(home, "default", system="Arr.")
    await home.anna.manager.unpulled.use("default")
    assert default_model(home.anna.cluster) != "default"
    await home.anna.pull("default")
    assert default_model(home.anna.cluster) == "default"


async def test_rm_takes_the_pin_of_a_created_name_along(clock: MockClock, home: Home):
    anna = home.anna
    file = write_gguf(home.root / "files/tuned.gguf")
    await anna.variants.create("tutor", VariantDefinition(base=str(file)))
    await anna.change_model_settings(lambda table: table.with_choice(1, ModelChoice(("tutor",))))
    await anna.remover.remove("tutor")
    assert (models(anna), anna.table.pinned.names) == (set(), ())


async def test_a_name_created_from_its_unpulled_self_is_public(clock: MockClock, home: Home):
    add_to_ollama(home, "pirate")
    await home.anna.variants.create("pirate", VariantDefinition(base="pirate", system="Arr."))
    assert not home.anna.table.private_names
    assert home.anna.table.for_model("pirate").system == "Arr."


async def test_a_name_never_reads_the_manifest_of_its_former_copy(clock: MockClock, home: Home):
    anna = home.anna
    for name in ("pirate", "copy"):
        add_to_ollama(home, name, system="Arr.")
        await anna.pull(name)
    await anna.variants.create("copy", VariantDefinition(base="demo"))
    add_to_ollama(home, "copy", "b", system="No.")
    await anna.pull("pirate")
    assert anna.table.entry_of("pirate").pulled == anna.table.revision_of("pirate")
    assert await system_of(anna, "pirate") == "Arr."


async def test_a_sibling_that_fell_back_to_other_weights_does_not_serve(
    clock: MockClock, home: Home, monkeypatch: pytest.MonkeyPatch
):
    await pull_three(home)
    record = home.anna.cluster.record
    [bare] = (copy for copy in record.models if copy.name == "bare")
    old = replace(record, models=(replace(bare, revision="earlier", is_fallback=True),))
    monkeypatch.setattr(home.ben.cluster, "live_records", lambda: [old])
    assert await home.ben.manager.loads.resolve("terse") is None


async def test_a_path_does_not_get_the_prompt_of_a_name_created_from_it(
    clock: MockClock, home: Home
):
    anna = home.anna
    file = write_gguf(home.root / "files/tutor.gguf")
    await anna.variants.create("tutor", VariantDefinition(base=str(file), system="Teach."))
    for _ in range(2):
        assert await anna.pull(file) == "files/tutor"
    assert anna.table.for_model("files/tutor").system is None
    assert anna.table.for_model("tutor").system == "Teach."


async def test_a_migrated_name_never_goes_back_to_the_files_of_its_former_model(
    clock: MockClock, home: Home
):
    anna = home.anna
    add_to_ollama(home, "pirate", system="Arr.")
    await anna.pull("pirate")
    manifest = add_to_ollama(home, "lawyer", "b", system="Objection.")
    origin = OllamaOrigin(generation_config="{}", manifest=str(manifest), node="anna")
    table = anna.table.with_variant(1, "lawyer", "pirate", Variant(ollama=origin))
    await anna.change_model_settings(lambda _: migrate_variants(table))
    await trio.sleep(20)
    await anna.pull("lawyer")
    assert await system_of(anna, "lawyer") == "Objection."
    pirates_files = anna.store.disk.copies[anna.table.revision_of("pirate")]
    assert not pirates_files.belongs_to(anna.table.entry_of("lawyer"))


async def test_a_deleted_file_does_not_give_way_to_weights_that_another_name_keeps(
    clock: MockClock, home: Home
):
    anna = home.anna
    file = write_gguf(home.root / "files/export.gguf")
    await anna.pull(file)
    await anna.variants.create("tutor", VariantDefinition(base=str(file)))
    write_gguf(file, lambda writer: writer.add_name("the next run"))
    await anna.pull(file)
    await anna.store.end_test("export", anna.table.entry_of("export").next, "")
    await trio.sleep(20)
    file.unlink()
    await trio.sleep(20)
    served = anna.cluster.effective_settings.revision_of("export")
    assert served == anna.table.revision_of("export") != anna.table.revision_of("tutor")


async def test_a_pin_does_not_undo_a_removal_during_its_check(clock: MockClock, home: Home):
    anna = home.anna
    file = write_gguf(home.root / "files/tutor.gguf")
    await anna.variants.create("tutor", VariantDefinition(base=str(file), system="Teach."))

    async def remove(name, _revision):
        await anna.manager.pulls.remove(name)

    with pytest.raises(ModelError, match="has removed tutor"):
        await anna.manager.pulls.keep("tutor", Request("pin", remove))
    assert not models(anna)
