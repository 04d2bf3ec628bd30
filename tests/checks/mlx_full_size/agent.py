"""Runs an agent's session with the real planner, scheduler and engines, all in one process."""

import math
import random
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import mlx.core as mx
from mlx_lm.generate import generate_step
from mlx_lm.utils import load_model
from msgspec.structs import replace

from pxd.backends.mlx.describe import describe
from pxd.backends.mlx.loader import load_runner
from pxd.control.hypothetical_nodes import make_hypothetical_node
from pxd.control.inputs import inputs_from_records
from pxd.executors.protocol import LoadSpec, StepOutput
from pxd.models.catalog import find_catalog_entry
from pxd.models.read_cost import read_cost, read_cost_with_vision
from pxd.planning.capacity import StageSizes
from pxd.planning.forecast import forecast
from pxd.planning.machines import find_machine
from pxd.planning.working_memory import working_bytes_on
from pxd.request_options import SamplingParams
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.serving.model_manager.specs import combine_costs
from pxd.units import GIB, cdiv
from pxd.wire import MAX_MTP_TOKENS, Buffer, Step
from pxd.worker.engine import Engine
from tests.backends.scheduled import ScheduledPipeline
from tests.checks.mlx_full_size.priced_mlx import AMPLE_BYTES, PricedGpu
from tests.checks.mlx_full_size.sparse_models import VLM_MODELS, write_model, write_vlm_model

PROMPT_TOKENS = 30_000
TURN_TOKENS = 1000
FILE_TOKENS = 12_000
"""Until twice this many are left of the context, each turn reads a file, which saves time."""
OUTPUT_TOKENS = 4
DECODED_TOKENS = 8
NUM_SUBAGENTS = 4
"""A pipeline of two stages divides its requests between two steps."""
SUBAGENT_TOKENS = 64
"""The first subagent must still be writing when the last has read its prompt."""
MESSAGE_END = 999
MAX_RATIO = 1.1
MAX_TIGHT_RATIO = 1.35
"""For reading, where the plan has no memory for full passes."""
HEADER = """\
| model | Macs | context | tokens a pass | 30,000 tokens, s | a token, ms | computed | peak, GiB |
| --- | --- | --- | --- | --- | --- | --- | --- |"""


class Mac(Engine):
    """A loaded stage that counts its own seconds and bytes on the shared GPU."""

    def __init__(self, gpu: PricedGpu, machine: str, spec: LoadSpec, planned_bytes: int) -> None:
        super().__init__(load_runner)
        self._gpu = gpu
        self._machine = machine
        self._memory_limit = spec.memory_limit
        self._held_bytes = self.peak_bytes = 0
        self.planned_bytes = planned_bytes
        self.seconds = 0.0
        with self._count():
            info = self.load(replace(spec, memory_limit=0), lambda _: None)
            self.info = self.measure_steps(info, spec.working_bytes - spec.scratch_bytes)
        # Copying zeros would take most of this check's time.
        cache: Any = self._require_runner().kv_cache

        def read_state(request_id: int) -> bytes:
            num_partial = cache._requests[request_id].seq_len % BLOCK_TOKENS
            return bytes(cache.spec.state_bytes + num_partial * cache._get_layout().token_bytes)

        cache.read_state = read_state

    def step(self, step: Step, body: Buffer) -> StepOutput:
        if step.pipeline != "p":  # a trial step, within the load
            return super().step(step, body)
        with self._count():
            output = super().step(step, body)
            if not self._require_runner().config.last:
                # Hidden states that are freed after this block would count as held for good.
                output = _copy_hidden_states(output)
        return output

    @contextmanager
    def _count(self) -> Iterator[None]:
        others_bytes = mx.get_active_memory() - self._held_bytes
        mx.set_memory_limit(others_bytes + self._memory_limit)
        self._gpu.become(self._machine)
        self._gpu.take_counts()
        yield
        mx.synchronize()
        seconds, peak_bytes = self._gpu.take_counts()
        self.seconds += seconds
        self._held_bytes = mx.get_active_memory() - others_bytes
        self.peak_bytes = max(self.peak_bytes, peak_bytes - others_bytes + self._checkpoints.nbytes)


def _copy_hidden_states(output: Any) -> StepOutput:
    tensor, hidden = output
    return tensor, bytes(hidden)


def load_macs(gpu: PricedGpu, machines: Sequence[str], path: Path) -> tuple[list[Mac], int]:
    """Load the planned stages, each with the least cache for the context. Also return that."""
    text_cost = combine_costs(describe(path), read_cost(path))
    with_vision = read_cost_with_vision(path, text_cost)
    cost = text_cost if isinstance(with_vision, str) else with_vision
    nodes = [
        make_hypothetical_node(f"{name} {n}", find_machine(name)) for n, name in enumerate(machines)
    ]
    inputs = inputs_from_records("model", cost, nodes)
    if len(machines) > 1:  # Split even a model that one of them holds.
        max_layers = cdiv(3 * cost.layers, 4)
        offers = (replace(offer, max_layers=max_layers) for offer in inputs.offers)
        inputs = replace(inputs, offers=tuple(offers))
    plan = forecast(inputs)
    sizes = StageSizes(cost, plan.context)
    macs = []
    for stage in plan.pipelines[0].stages:
        [node] = (node for node in nodes if node.id == stage.node)
        [device] = node.devices
        spec = LoadSpec(
            path=str(path),
            start=stage.start,
            end=stage.end,
            kv_bytes=sizes.min_kv_bytes(stage.start, stage.end),
            layout=stage.layout,
            working_bytes=working_bytes_on(cost, "metal"),
            memory_limit=device.offer - node.reserved_bytes - device.overhead,
        )
        working_bytes = spec.working_bytes + stage.layout.attention_bytes
        planned_bytes = stage.weight_bytes + spec.kv_bytes + working_bytes
        macs.append(Mac(gpu, machines[nodes.index(node)], spec, planned_bytes))
    return macs, plan.context


def time_mlx_lm(gpu: PricedGpu, path: Path) -> tuple[float, float]:
    """Return the seconds for the prompt and for a token, on one Mac with ample memory."""
    mx.set_memory_limit(AMPLE_BYTES)
    model, _ = load_model(path)
    gpu.take_counts()
    tokens = generate_step(mx.zeros(PROMPT_TOKENS, mx.int32), model)
    next(tokens)
    read_s, _ = gpu.take_counts()
    for _ in range(DECODED_TOKENS):
        next(tokens)
    decode_s, _ = gpu.take_counts()
    return read_s, decode_s / DECODED_TOKENS


class Agent:
    def __init__(self, macs: Sequence[Mac], context: int) -> None:
        self._macs = macs
        self._dice = random.Random(0)
        self.pipeline = ScheduledPipeline(macs, [mac.info for mac in macs])
        self.pipeline.start(kv_tokens=context)
        self.tokens: list[int] = []
        self.num_computed = 0

    def take_turn(self, *lengths: int, count: int, drafts: int = MAX_MTP_TOKENS) -> list[float]:
        """Add messages, and generate `count` tokens. Return the seconds until each step's end."""
        for length in lengths:
            self.tokens += [*self._dice.choices(range(1000, 21000), k=length - 1), MESSAGE_END]
        for mac in self._macs:
            mac.seconds = 0.0
        times: list[float] = []
        [output] = self.pipeline.run(
            [list(self.tokens)],
            count,
            drafts=drafts,
            sampling=SamplingParams(temperature=0),
            message_ends=frozenset([MESSAGE_END]),
            after_step=lambda: times.append(sum(mac.seconds for mac in self._macs)),
        )
        self.tokens += output.tokens
        self.num_computed += len(self.tokens) - output.cached
        return times

    def run_subagents(self, context: int) -> bool:
        """Let requests of unequal lengths fill most of the cache. Return whether they batched."""
        lengths = [context // (NUM_SUBAGENTS + 1) - 101 * n for n in range(NUM_SUBAGENTS)]
        prompts = [self._dice.choices(range(1000, 21000), k=length) for length in lengths]
        runner: Any = self._macs[0]._require_runner()
        with patch.object(runner, "_forward_decodes", wraps=runner._forward_decodes) as batches:
            self.pipeline.run(prompts, SUBAGENT_TOKENS, sampling=SamplingParams(temperature=0))
        return batches.called


def check_home(gpu: PricedGpu, machines: Sequence[str], model: str) -> Iterator[str]:
    """Print a row of the table, and yield the faults."""
    is_vlm = model in VLM_MODELS
    gpu.become(machines[0])
    with TemporaryDirectory() as directory:
        path = Path(directory)
        if is_vlm:
            write_vlm_model(model, path)
        else:
            entry: Any = find_catalog_entry(model)
            write_model(entry, path)
        macs, context = load_macs(gpu, machines, path)
        agent = Agent(macs, context)
        read_s = agent.take_turn(18_000, PROMPT_TOKENS - 18_000, count=1)[-1]
        # The last steps release the request, and start no further token.
        times = agent.take_turn(TURN_TOKENS, count=2 * DECODED_TOKENS, drafts=0)[:-3]
        decode_s = (times[-1] - times[-1 - DECODED_TOKENS]) / DECODED_TOKENS
        while (left := context - len(agent.tokens) - OUTPUT_TOKENS) > 0:
            length = FILE_TOKENS if left > 2 * FILE_TOKENS else min(left, TURN_TOKENS)
            agent.take_turn(length, count=OUTPUT_TOKENS)
        computed = agent.num_computed / len(agent.tokens)
        rows = [row for step in agent.pipeline.steps for row in step.rows]
        if is_vlm and not agent.run_subagents(context):
            yield "subagents take turns"
        # mlx-vlm's own kernels are not priced, so only the memory of its models is judged.
        their_read_s, their_decode_s = (math.inf, math.inf) if is_vlm else time_mlx_lm(gpu, path)

    pass_tokens = max(row.num_tokens for row in rows)
    peaks = (f"{mac.peak_bytes / GIB:.1f} of {mac.planned_bytes / GIB:.1f}" for mac in macs)
    speeds = (
        f"{read_s:.1f} · {their_read_s:.1f} | {1e3 * decode_s:.1f} · {1e3 * their_decode_s:.1f}"
    )
    print(
        f"| `{model}` | {' + '.join(machines)} | {context:,} | {pass_tokens:,} "
        f"| {'– | –' if is_vlm else speeds} | {computed:.2f} | {', '.join(peaks)} |",
        flush=True,
    )
    if read_s > (MAX_RATIO if pass_tokens >= 1024 else MAX_TIGHT_RATIO) * their_read_s:
        yield "it reads more slowly than mlx-lm"
    if decode_s > MAX_RATIO * their_decode_s:
        yield "it decodes more slowly than mlx-lm"
    if computed > MAX_RATIO:
        yield "it reads the conversation again"
    if any(mac.peak_bytes > mac.planned_bytes for mac in macs):
        yield "a peak exceeds the plan"
    has_drafted = any(row.num_samples > 1 for row in rows)
    if model.startswith("qwen") and not is_vlm and not (has_drafted and macs[-1]._mtp):
        yield "the MTP head made no draft, or has failed"
