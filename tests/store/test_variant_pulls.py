"""Ollama's models that share a file become variants, and variants keep their weights."""

from pathlib import Path

import pytest
import trio
from trio.testing import MockClock

from pxd.api_types.operations import VariantDefinition
from pxd.cluster.model_choice import ChoiceError
from pxd.serving.requests.find_model import default_model
from pxd.store.pulls import Request
from tests.models.gguf_files import write_gguf, write_ollama

from .home import Home, Machine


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


async def test_siblings_share_a_model_and_nothing_of_its_modelfile(clock: MockClock, home: Home):
    await pull_three(home)
    assert (models(home.ben), variants(home.ben)) == (
        {"pirate"},
        {"bare": "pirate", "terse": "pirate"},
    )
    systems = [await system_of(home.ben, name) for name in ("pirate", "terse", "bare")]
    assert systems == ["Arr.", "No.", ""]
    await home.anna.change_model_settings(
        lambda t: t.with_changes(1, "pirate", {"top_k": 1, "context": 512}, {})
    )
    settings = home.ben.table.variants["bare"].settings
    assert (settings.top_k, settings.context) == (None, 512)


async def test_pull_takes_an_edit_and_keeps_what_was_set(clock: MockClock, home: Home):
    await pull_three(home)
    await home.anna.change_model_settings(lambda t: t.with_changes(1, "terse", {"top_k": 1}, {}))
    add_to_ollama(home, "terse", system="Yes.", template="Translate: {{ .Prompt }}")
    assert await system_of(home.anna, "terse") == "No."
    pulled = await home.anna.manager.pull("terse")
    assert (pulled.name, pulled.variant) == ("pirate", "terse")
    assert "TEMPLATE" in pulled.notes[0]
    assert await system_of(home.anna, "terse") == "Yes."
    assert home.anna.table.variants["terse"].settings.top_k == 1


async def test_siblings_keep_their_weights_when_their_model_gets_others(
    clock: MockClock, home: Home
):
    await pull_three(home)
    await home.anna.variants.create("copy", VariantDefinition(base="terse"))
    await home.anna.variants.create("own", VariantDefinition(base="pirate"))
    add_to_ollama(home, "pirate", weights="b")
    await home.anna.pull("pirate")
    assert variants(home.anna) == {"copy": "bare", "terse": "bare", "own": "pirate"}
    assert await system_of(home.anna, "copy") == "No."


async def test_rm_of_a_model_loses_no_variant(clock: MockClock, home: Home):
    await pull_three(home)
    await home.anna.variants.create("own", VariantDefinition(base="pirate"))
    with pytest.raises(ChoiceError, match="pxd rm own pirate"):
        await home.anna.remover.remove("pirate")
    assert (await home.anna.remover.remove("OWN:latest")).variant_of == "pirate"
    await home.anna.remover.remove("pirate")
    await trio.sleep(60)
    assert (models(home.anna), variants(home.anna)) == ({"bare"}, {"terse": "bare"})
    assert home.anna.copy("bare").is_whole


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


async def test_duplicates_merge_unless_they_load_differently(clock: MockClock, home: Home):
    anna = home.anna
    for name in ("pirate", "terse", "long"):
        path = add_to_ollama(home, name, system=name)
        await anna.manager.pulls.pull_as(name, str(path), Request("pull", anna.manager._check))
    await anna.change_model_settings(lambda t: t.with_changes(1, "long", {"context": 512}, {}))
    await anna.change_model_settings(
        lambda t: t.with_changes(1, "terse", {"top_k": 1}, {"t": "terse"})
    )
    add_to_ollama(home, "terse", system="edited, and not pulled")
    await anna.manager.variants.merge_duplicates()
    await trio.sleep(60)
    assert (models(anna), variants(anna)) == ({"pirate", "long"}, {"terse": "pirate"})
    assert (anna.table.variants["terse"].settings.top_k, anna.table.alias_targets) == (
        1,
        {"t": "terse"},
    )
    assert await system_of(anna, "terse") == "terse"
    assert anna.copy("pirate").is_whole


async def test_create_leaves_a_files_name_to_the_variant(clock: MockClock, home: Home):
    file = write_gguf(home.root / "files/tutor.gguf")
    created = await home.anna.variants.create("tutor", VariantDefinition(base=str(file)))
    assert (created.name, created.model) == ("tutor", "files/tutor")
    with pytest.raises(ChoiceError, match="is the name of a model"):
        await home.anna.variants.create("files/tutor", VariantDefinition(base="demo"))


async def test_a_variant_answers_to_ollamas_name_for_the_hub(clock: MockClock, home: Home):
    add_to_ollama(home, "pirate", system="Arr.")
    manifest = home.root / "ollama/manifests/hf.co/acme/Tiny-GGUF/Q4_K_M"
    manifest.parent.mkdir(parents=True)
    add_to_ollama(home, "bare").rename(manifest)
    name = "hf.co/acme/Tiny-GGUF:Q4_K_M"
    await home.anna.pull("pirate")
    assert await home.anna.manager.unpulled.use(name)
    assert home.anna.table.find_variant(name).model == "pirate"
    assert (await home.anna.remover.remove(name)).variant_of == "pirate"


async def test_an_unpulled_model_is_never_the_default(clock: MockClock, home: Home):
    add_to_ollama(home, "default", system="Arr.")
    await home.anna.manager.unpulled.use("default")
    assert default_model(home.anna.cluster) != "default"
    await home.anna.pull("default")
    assert default_model(home.anna.cluster) == "default"
