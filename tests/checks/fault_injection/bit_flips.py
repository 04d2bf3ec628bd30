"""Flips single bits in files, and a matrix's signs in an executor's memory, on two real nodes.

It has its own cluster and no other faults: until a flipped bit is noticed, completions may be
wrong.
"""

import os
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import httpx
import msgspec
import numpy as np
import psutil
import trio
from safetensors.numpy import save_file

from pxd.models import DEMO_DIRECTORY
from pxd.models.formats.safetensors import read_header
from pxd.models.lora import adapter_files
from tests.checks.bench.bench import say
from tests.checks.fault_injection.clients import expected_completions
from tests.checks.fault_injection.cluster import NAMES, Cluster, Status, until
from tests.checks.fault_injection.questions import SHORT, SHORT_TOKENS, Completion, Question
from tests.checks.fault_injection.served_model import BUNDLED, ServedModel
from tests.checks.fault_injection.testbed import on_loopback
from tests.support.errors import BenchError

COPY = "adapted"
WITHIN_S = 150.0
WEIGHTS = "model.safetensors"
LONG = "Be kind and answer in few words. " * 8
"""Fills blocks of KV, so that they are offloaded."""
READ_BYTES = 32 << 20

Repaired = Callable[[], bool]
"""Returns whether some damage is gone."""


class Flip(msgspec.Struct, frozen=True, kw_only=True):
    """`named` is what the other node's status said of it, `seconds` after the flip. `failure` is
    empty if it was also repaired and all completions were right afterwards."""

    where: str
    named: str = ""
    seconds: float = 0.0
    failure: str = ""

    def __str__(self) -> str:
        done = f"after {self.seconds:g} s: {self.named!r}; repaired, output is right"
        return f"  flipped bit in {self.where}: {self.failure or done}"


def flip_in_memory(pid: int, data: bytes) -> int:
    """Flip the signs of the 16-bit floats in `data` wherever a process has written it; returns how
    often. A health check does not notice a single bit."""
    count, flipped = 0, bytes(byte ^ (index % 2 * 0x80) for index, byte in enumerate(data))
    with open(f"/proc/{pid}/mem", "r+b", buffering=0) as memory:
        for line in Path(f"/proc/{pid}/maps").read_text().splitlines():
            span, rights, _, _, inode, *_ = line.split()
            begin, end = (int(part, 16) for part in span.split("-"))
            for first in range(begin, end, READ_BYTES) if (rights, inode) == ("rw-p", "0") else ():
                size = min(end - first, READ_BYTES + len(data))
                try:
                    found = os.pread(memory.fileno(), size, first)
                except OSError:
                    break  # The process has unmapped this memory.
                offset = found.find(data)
                while offset >= 0:
                    count += os.pwrite(memory.fileno(), flipped, first + offset) > 0
                    offset = found.find(data, offset + 1)
    return count


def tensor_in(file: Path, name: str) -> tuple[int, bytes]:
    """Where a tensor begins in a file, and its bytes."""
    header, data = read_header(file), file.read_bytes()
    head = len(data) - sum(tensor.nbytes for tensor in header.values())
    begin, end = header[name].data_offsets
    return head + begin, data[head + begin : head + end]


def _flip_in_file(file: Path, offset: int) -> None:
    with file.open("r+b", buffering=0) as opened:
        os.pwrite(opened.fileno(), bytes([os.pread(opened.fileno(), 1, offset)[0] ^ 1]), offset)


def _write_adapter(directory: Path) -> None:
    """A LoRA of rank 1 for the demo model, in mlx-lm's format."""
    directory.mkdir()
    (directory / adapter_files.ADAPTER_CONFIG).write_text(
        '{"lora_parameters": {"rank": 1, "scale": 1}}'
    )
    module = "model.layers.0.mlp.up_proj"
    rows, columns = read_header(DEMO_DIRECTORY / WEIGHTS)[f"{module}.weight"].shape
    shapes = {f"{module}.lora_a": (columns, 1), f"{module}.lora_b": (1, rows)}
    tensors = {name: np.full(shape, 0.03, np.float32) for name, shape in shapes.items()}
    save_file(tensors, directory / adapter_files.MLX_WEIGHTS)


async def flip_bits(root: Path, executor: str) -> list[Flip]:
    """Raises `BenchError` if there is no cluster to begin with."""
    root.mkdir()
    envs = [on_loopback(root / name) for name in NAMES[:2]]
    for env in envs:
        env.data_dir.mkdir()
    cluster = Cluster(root, envs, (4, 4), ("--kv-offload", "0.01"), ServedModel(executor=executor))
    try:
        say("==> flipped bits, on two nodes")
        await cluster.start()
        return await _Flips(cluster).run()
    finally:
        cluster.stop()


class _Flips:
    """Damages the second node, and asks the first."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._healthy, self._victim = cluster.nodes
        self._model = BUNDLED
        self._expected: list[Completion] = []

    async def run(self) -> list[Flip]:
        await self._serve(BUNDLED)
        flips = [await self._try("the KV file", "kv-file", self._kv_file)]
        if Path("/proc/self/mem").exists():
            flips.append(await self._try("an executor's memory", "health-check", self._memory))
        # Only of a copy does each node have its own files.
        _write_adapter(adapter := self._healthy.env.data_dir.parent / COPY)
        await self._healthy.command("pull", BUNDLED, "--adapter", str(adapter))
        await self._healthy.command("pin", "--only", COPY)
        await self._serve(COPY)
        for name in (WEIGHTS, "tokenizer.json"):
            flips.append(await self._try(name, "model-file", partial(self._model_file, name)))
        return flips

    async def _serve(self, model: str) -> None:
        self._model = model
        self._cluster.served = msgspec.structs.replace(self._cluster.served, name=model)
        self._expected = await self._completions()

    async def _completions(self) -> list[Completion]:
        if problem := await self._cluster.settle(WITHIN_S):
            raise BenchError(problem)
        texts = (*SHORT, LONG + SHORT[0])
        asked = [Question(text=text, tokens=SHORT_TOKENS, model=self._model) for text in texts]
        return list((await expected_completions(self._healthy, asked, clients=0)).values())

    async def _try(self, where: str, kind: str, damage: Callable[[], Awaitable[Repaired]]) -> Flip:
        try:
            await self._victim.command("resume", self._victim.name)
            await until(self._has_no_faults, "earlier faults are forgotten", WITHIN_S)
            began, is_repaired = trio.current_time(), await damage()

            async def is_named() -> bool:
                await self._completions()  # Only a stage in use checks itself.
                return not await self._has_no_faults()

            await until(is_named, "the status names it", WITHIN_S)
            seconds, named = round(trio.current_time() - began, 1), await self._faults()
            async with httpx.AsyncClient(verify=False) as client:
                metrics = await client.get(f"http://{self._healthy.env.http}/metrics")
            if f'kind="{kind}",model_name="{self._model}",node="{NAMES[1]}"' not in metrics.text:
                raise BenchError("/metrics does not name it")
            if (found := await self._completions()) != self._expected:
                raise BenchError(f"the completions are {found} instead of {self._expected}")
            if not is_repaired():
                raise BenchError("it is still there")
            flip = Flip(where=where, named=f"{NAMES[1]}: {named[0]}", seconds=seconds)
        except BenchError as error:
            flip = Flip(where=where, failure=str(error))
        say(str(flip))
        return flip

    async def _own_view(self) -> Status:
        status = await self._healthy.status()
        if status is None:
            raise BenchError(f"{self._healthy.name} does not respond")
        return next(node for node in status["nodes"] if node["id"] == self._victim.id)

    async def _faults(self) -> list[str]:
        return list((await self._own_view())["faults"])

    async def _has_no_faults(self) -> bool:
        return not await self._faults()

    async def _tensor(self) -> str:
        [stage] = (await self._own_view())["stages"]
        return f"model.layers.{stage['start']}.mlp.down_proj.weight"

    def _reload(self) -> None:
        for process in self._victim.executors():
            process.kill()

    async def _memory(self) -> Repaired:
        _, data = tensor_in(DEMO_DIRECTORY / WEIGHTS, await self._tensor())
        hit = [each for each in self._victim.executors() if flip_in_memory(each.pid, data)]
        if not hit:
            raise BenchError("no executor has these weights")
        return lambda: not any(map(psutil.Process.is_running, hit))

    async def _kv_file(self) -> Repaired:
        root = self._victim.env.data_dir / "kv-offload"

        async def is_stored() -> bool:
            return any(root.glob("*/0-" + "?" * 64))

        await until(is_stored, "a block is offloaded", WITHIN_S)
        file = next(root.glob("*/0-" + "?" * 64))
        _flip_in_file(file, 0)
        damaged = file.read_bytes()
        self._reload()
        return lambda: not file.exists() or file.read_bytes() != damaged

    async def _model_file(self, name: str) -> Repaired:
        [file] = self._victim.env.data_dir.glob(f"pxd-models/views/*/{name}")
        right = file.read_bytes()
        if name == WEIGHTS:
            offset, _ = tensor_in(file, await self._tensor())
        else:
            offset = len(right) // 2
        _flip_in_file(file, offset)
        self._reload()
        return lambda: file.read_bytes() == right
