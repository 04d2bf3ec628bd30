"""A copy of a model appears in the store whole, or not at all."""

from pathlib import Path

import pytest
import trio

from pxd.models.errors import ConversionError
from pxd.models.store.library import ModelLibrary
from pxd.serving.model_manager.new_copy import new_copy
from tests.models.files import write_random


async def test_a_failed_or_canceled_copy_leaves_no_files(tmp_path: Path) -> None:
    store = ModelLibrary(tmp_path, lambda name: [name]).store

    async def fail() -> None:
        async with new_copy(store, "sql", "source") as target:
            write_random(target, layers=1)
            raise ConversionError("the adapter is damaged")

    with pytest.raises(ConversionError):
        await fail()
    assert not list(tmp_path.rglob("*.safetensors"))

    with trio.CancelScope() as scope:
        async with new_copy(store, "sql", "source") as target:
            write_random(target, layers=1)
            scope.cancel()
            await trio.lowlevel.checkpoint()
    assert not list(tmp_path.rglob("*.safetensors"))
