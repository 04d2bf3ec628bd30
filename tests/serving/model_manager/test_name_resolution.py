"""Which name a model gets when people name it by a directory, a hub id or another name."""

import shutil
from pathlib import Path

import pytest
from trio.testing import MockClock

from pxd.cluster.model_choice import pin_model
from pxd.cluster.model_names import join_adapter, shortest_unique_name
from pxd.cluster.records import ModelOnDisk
from pxd.models.errors import ModelError
from pxd.models.store.files_digest import digest_files
from pxd.serving.cluster import Cluster
from pxd.serving.model_manager.name_resolution import assign_name
from tests.models.files import write_random
from tests.serving.views import view


@pytest.fixture
def anna(tmp_path: Path) -> Cluster:
    """The first of two nodes; she has chosen her directory `tiny`."""
    members: dict[str, object] = {}
    anna, ben = view("anna", members), view("ben", members)
    source = write_random(tmp_path / "anna" / "tiny")
    choice = pin_model(anna.choice, "anna", "tiny", str(source))
    anna.update(choice=choice, models=(ModelOnDisk("tiny", digest_files(source), True),))
    ben.update(choice=choice)
    return anna


@pytest.fixture
def ben(anna: Cluster) -> Cluster:
    return view("ben", anna.members)  # type: ignore[arg-type]


async def name_of(cluster: Cluster, asked: object) -> str:
    async with assign_name(cluster, str(asked)) as name:
        return name


async def test_the_same_files_have_one_name_wherever_they_are(
    clock: MockClock, anna: Cluster, ben: Cluster, tmp_path: Path
) -> None:
    copy = shutil.copytree(tmp_path / "anna" / "tiny", tmp_path / "ben" / "tiny")
    assert await name_of(ben, copy) == "tiny"
    assert ben.sources_of("tiny") == (str(copy), str(tmp_path / "anna" / "tiny"))
    assert await name_of(anna, tmp_path / "anna" / "tiny") == "tiny"
    assert await name_of(ben, "TINY") == "tiny"


async def test_other_files_and_other_owners_get_other_names(
    clock: MockClock, anna: Cluster, ben: Cluster, tmp_path: Path
) -> None:
    other = write_random(tmp_path / "ben" / "tiny", seed=1)
    assert await name_of(ben, other) == "ben/tiny"
    assert await name_of(ben, "acme/tiny") == "acme/tiny"
    # Both stay what they are called, though `tiny` means neither.
    assert await name_of(ben, other) == "ben/tiny"
    anna.update(choice=None, models=())
    ben.update(choice=None)
    with pytest.raises(ModelError, match="closest match: ben/tiny or acme/tiny"):
        await name_of(ben, "tiny")


@pytest.mark.parametrize("typed", ["qwen3:8b", "unsloth/Qwen3-8B-GGUF:Q4_K_M"])
async def test_a_model_is_called_as_it_was_first_pulled(anna: Cluster, typed: str) -> None:
    file = "/hub/models--unsloth--Qwen3-8B-GGUF/snapshots/abc/Qwen3-8B-Q4_K_M.gguf"
    anna.local_sources[shortest_unique_name(file)] = (
        file  # as the inventory names a running download
    )
    async with assign_name(anna, file, typed=typed) as name:
        assert (name, anna.local_sources) == (typed, {typed: file})
    anna.update(choice=pin_model(anna.choice, "anna", typed, file))
    async with assign_name(anna, file, typed="unsloth/Qwen3-8B-GGUF") as name:
        assert name == typed
    assert await name_of(anna, shortest_unique_name(file)) == typed


async def test_a_hub_model_that_another_node_has_keeps_its_name(
    anna: Cluster, ben: Cluster
) -> None:
    anna.update(models=(ModelOnDisk("Qwen3-8B", "m", source="Qwen/Qwen3-8B"),))
    assert await name_of(ben, "Qwen/Qwen3-8B") == "Qwen3-8B"
    assert await name_of(ben, "acme/Qwen3-8B") == "acme/Qwen3-8B"


async def test_what_cannot_be_served_leaves_no_name_behind(ben: Cluster) -> None:
    with pytest.raises(ModelError):
        async with assign_name(ben, "acme/broken"):
            raise ModelError("it has no tokenizer")
    assert ben.local_sources == {}


async def test_a_model_with_an_adapter_is_called_as_the_adapter(ben: Cluster) -> None:
    asked = join_adapter("Qwen/Qwen3-8B", "/home/ben/runs/sql")
    assert await name_of(ben, asked) == "sql"
    assert ben.local_sources == {
        "Qwen3-8B": "Qwen/Qwen3-8B",
        "sql": join_adapter("Qwen3-8B", "/home/ben/runs/sql"),
    }
    assert await name_of(ben, asked) == "sql"
    # The case of a path matters, and so does the model.
    assert await name_of(ben, asked.replace("runs", "RUNS")) == "RUNS/sql"
    assert await name_of(ben, join_adapter("tiny", "/home/ben/runs/sql")) == "ben/runs/sql"
    async with assign_name(ben, asked, "sql.2") as name:
        assert name == "sql.2"
    with pytest.raises(ModelError, match="tiny is already the name of"):
        async with assign_name(ben, asked, "Tiny"):
            pass
