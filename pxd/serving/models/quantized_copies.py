"""Names quantised copies of models, and makes them on this node."""

import logging
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import NamedTuple

import trio

from pxd.control.inputs import present_nodes
from pxd.models.catalogue import catalogue, entry_called
from pxd.models.config import ModelConfig
from pxd.models.describe import describe_files
from pxd.models.disk_space import disk_error
from pxd.models.encoders import task_of
from pxd.models.errors import ModelError
from pxd.models.gguf.directory import is_gguf
from pxd.models.library import ModelLibrary
from pxd.models.manifest import read_label
from pxd.serving.cluster import Cluster
from pxd.serving.models.name_resolution import means_gguf
from pxd.serving.models.new_copy import new_copy
from pxd.serving.models.peers.fetch_chunks import Progress
from pxd.serving.models.source import ModelSource

_ELSEWHERE = "hf_quant_config.json"
"""Some tools store the quantisation here instead of in config.json."""
_GGUF_TYPES = {2: "Q2_K", 3: "Q3_K_M", 4: "Q4_K_M", 5: "Q5_K_M", 6: "Q6_K", 8: "Q8_0"}
_NOT_FOR_GGUF = (
    "--quantize does not work on GGUF models: pull another of its files with `pxd pull "
    "OWNER/REPO-GGUF:TYPE`, or make one with llama.cpp's `llama-quantize`"
)


def check_wanted(cluster: Cluster, asked: str, bits: int) -> None:
    """Raises `ModelError` if a copy of the model `asked` would be of no use. Only MLX keeps such
    weights small."""
    if means_gguf(cluster, asked):
        raise ModelError(_NOT_FOR_GGUF)
    for node in present_nodes(cluster.members):
        if "mlx" not in node.devices[0].executors:
            kind = _GGUF_TYPES[bits]
            known = _gguf_of(asked, bits)
            raise ModelError(
                f"--quantize creates weights for MLX, which {node.name} does not run. Use a GGUF "
                f"file instead: `pxd pull {known or f'OWNER/REPO-GGUF:{kind}'}`, or make one "
                "with llama.cpp's `convert_hf_to_gguf.py` and `llama-quantize IN.gguf OUT.gguf "
                f"{kind}`"
            )


def _gguf_of(asked: str, bits: int) -> str:
    """The GGUF file with `bits` bits of a model in the catalogue; else empty."""
    by_id = {each.id.lower(): entry for entry in catalogue() for each in entry.repositories}
    entry = entry_called(asked) or by_id.get(asked.lower())
    if entry is None or not entry.gguf:
        return ""
    if bits == 4:
        return entry.gguf[0].id
    listed = (each.id for each in entry.gguf if f"Q{bits}_" in each.id.partition(":")[2])
    return next(listed, f"{entry.gguf[0].id.partition(':')[0]}:{_GGUF_TYPES[bits]}")


def check_unquantized(name: str, directory: Path) -> None:
    """Raises `ModelError` if the weights of the model in `directory` are already quantised, or
    cannot be."""
    if is_gguf(directory):
        raise ModelError(
            f"{name} is a GGUF file: pull one with fewer bits, or make one with `llama-quantize`"
        )
    if is_gguf(directory):
        raise ModelError(_NOT_FOR_GGUF)
    if task_of(directory):
        raise ModelError(f"{name} is an encoder, which runs in float32: leave out --quantize")
    quantization = ModelConfig.read(directory).quantization
    if quantization is not None or (directory / _ELSEWHERE).is_file():
        bits = (quantization or {}).get("bits")
        how = f" to {bits} bits" if isinstance(bits, int) else ""
        raise ModelError(
            f"{name} is already quantized{how}: serve it as it is, or quantize the original model"
        )


log = logging.getLogger("pxd.serving.quantizing")

Quantize = Callable[[Path, Path, int, Callable[[float], None]], Awaitable[None]]
"""Writes a copy of the model in the first directory into the second, with the given bits."""


class QuantRecipe(NamedTuple):
    """Describes a quantised copy. `source` is the name of the model that it is made from."""

    source: str
    bits: int

    @property
    def name(self) -> str:
        # With the owner, it would pass for a model on the hub.
        return f"{self.source.rpartition('/')[2]}-{self.bits}bit"


class Quantizer:
    """Makes quantised copies in the model store."""

    def __init__(self, models: ModelSource, library: ModelLibrary, quantize: Quantize) -> None:
        self._models = models
        self._library = library
        self._quantize = quantize

    async def check(self, recipe: QuantRecipe) -> None:
        """Check that a described model can be quantised as the recipe says. Raises `ModelError`."""
        await trio.to_thread.run_sync(self._check, recipe)

    def _check(self, recipe: QuantRecipe) -> None:
        directory = self._library.find(recipe.source)
        if directory is not None:
            check_unquantized(recipe.source, directory)
        if other := self._library.elsewhere(recipe.name):
            raise ModelError(f"this node already has another {recipe.name}: {other}")

    async def ensure(self, recipe: QuantRecipe, progress: Progress) -> None:
        """Fetch or make a copy, and return when it is complete. Raises `ModelError`, and then
        deletes a partial copy."""
        if await self._is_here(recipe.name) or await self._fetch_from_peers(recipe.name, progress):
            await trio.to_thread.run_sync(self._check_source, recipe)
            return
        source = await self._models.verified(recipe.source, "", 0, None, progress)
        await trio.to_thread.run_sync(check_unquantized, recipe.source, source)
        made_of = (await trio.to_thread.run_sync(describe_files, source)).fingerprint
        text = f"quantizing to {recipe.bits} bits"
        progress(0.0, text)
        store = self._library.store
        try:
            async with new_copy(store, recipe.name, made_of) as target:
                await self._quantize(source, target, recipe.bits, lambda done: progress(done, text))
        except OSError as error:
            raise disk_error(recipe.name, error) from error
        log.info("%s is quantized", recipe.name)

    def _check_source(self, recipe: QuantRecipe) -> None:
        """Raises `ModelError` if the source's weights have changed since the copy was made."""
        source, copy = self._library.find(recipe.source), self._library.find(recipe.name)
        label = read_label(copy) if copy else None
        if source is None or label is None or not label.source:
            return
        if label.source != describe_files(source).fingerprint:
            raise ModelError(
                f"{recipe.name} was created from a different version of {recipe.source}: `pxd rm "
                f"{recipe.name}`, then try again"
            )

    async def _is_here(self, name: str) -> bool:
        find = self._library.find_layers
        return await trio.to_thread.run_sync(find, name, "", 0, None) is not None

    async def _fetch_from_peers(self, name: str, progress: Progress) -> bool:
        """Fetch the copy if a member has it: two nodes do not always quantise to the same bytes."""
        if not self._models.holders(name):
            return False
        try:
            await self._models.directory(name, "", 0, None, progress)
        except ModelError as error:
            log.warning("%s is quantized here, because no node has all of it: %s", name, error)
            return False
        return True
