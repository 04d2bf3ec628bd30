"""What a stage allocates on a card of which another program holds a part."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from pxd.planning.layout import FULL_BATCH, SMALLEST_BATCH
from pxd.planning.model import Layout

pytest.importorskip("llama_cpp")

from pxd.backends.llama_cpp import allocator
from pxd.backends.llama_cpp.context import ContextOptions, ContextSize, LlamaContext
from pxd.backends.llama_cpp.model import LlamaModel, simulate
from pxd.backends.llama_cpp.sizes import simulate_context_bytes
from pxd.executors.protocol import NoMemory
from pxd.models.formats.gguf import read_header
from pxd.worker.loading.stage_memory import MEMORY_RESERVE_BYTES
from tests.backends.llama_cpp.tiny import tiny_gguf
from tests.backends.scheduled import ScheduledPipeline
from tests.models.gguf_files import directory_of
from tests.simulated_card.card import SimulatedCard, skip_without_card

pytestmark = pytest.mark.slow

CARD_MIB = 8192
LAYERS = 12
CONTEXT = 65_536
"""Its KV takes 32 MiB. The attention mask takes 128 KiB for each token of a batch."""


@pytest.fixture
def card(tmp_path: Path) -> Iterator[SimulatedCard]:
    skip_without_card()
    simulated = SimulatedCard(tmp_path / "card", CARD_MIB, computes=False)
    with simulated.plugged_in():
        yield simulated


def load(
    card: SimulatedCard, free_mib: int, min_context: int = 0, context: int = CONTEXT
) -> ScheduledPipeline:
    """Load a model whose plan has the whole card, while `free_mib` are free beside the reserve."""
    card.take(CARD_MIB - (MEMORY_RESERVE_BYTES >> 20) - free_mib)
    root = card.directory.parent
    file = tiny_gguf("gemma4", LAYERS, root / "model", {"context_length": context})
    return ScheduledPipeline.load(
        directory_of(file, root),
        (0, LAYERS),
        ["llama.cpp"],
        context=context,
        layout=Layout(FULL_BATCH, requests=4),
        min_context=min_context,
        kv_bytes=CARD_MIB << 20,
        working_bytes=16 << 20,
    )


def largest_batch(card: SimulatedCard, pipeline: ScheduledPipeline) -> int:
    """Run a long prompt on a card that is now full. Return the most tokens of one graph."""
    card.take(CARD_MIB)
    card.new_events()
    pipeline.start(prefill_chunk=FULL_BATCH, step_tokens=FULL_BATCH)
    pipeline.run([[5] * (FULL_BATCH + 200)], 2)
    return max(event.size for event in card.new_events() if event.name == "graph")


@pytest.mark.parametrize("family", ["gemma4", "qwen35moe", "glm-5", "deepseek4", "minimax-m3"])
def test_simulate_context_bytes_matches_real_allocation_on_a_full_gpu(
    tmp_path: Path, card: SimulatedCard, family: str
) -> None:
    file = tiny_gguf(family, 6, tmp_path)
    size = ContextSize(CONTEXT, sequences=1)
    model = LlamaModel([file])
    card.new_events()
    LlamaContext(model, size, ContextOptions()).close()
    allocated = sum(event.size for event in card.new_events() if event.name == "alloc")
    card.take(CARD_MIB)
    simulated = simulate_context_bytes(simulate(read_header(file)), size, ContextOptions())
    assert simulated == pytest.approx(allocated, rel=0.02)


def test_ample_memory_gives_kv_for_twice_the_context_and_the_full_batch(
    card: SimulatedCard,
) -> None:
    pipeline = load(card, free_mib=6000)
    assert pipeline.infos[0].capabilities.kv_tokens == 2 * CONTEXT
    assert largest_batch(card, pipeline) == FULL_BATCH


def test_low_memory_shrinks_context_beyond_64k_before_batch_or_max_requests(
    card: SimulatedCard,
) -> None:
    allocated = load(card, free_mib=500, context=4 * CONTEXT).infos[0].capabilities
    assert CONTEXT <= allocated.kv_tokens < 2 * CONTEXT
    assert (allocated.batch, allocated.max_requests) == (FULL_BATCH, 4)


def test_the_batch_shrinks_before_the_context(card: SimulatedCard) -> None:
    pipeline = load(card, free_mib=84)
    assert pipeline.infos[0].capabilities.kv_tokens >= CONTEXT
    assert largest_batch(card, pipeline) == 256


def test_the_context_shrinks_once_the_batch_is_the_smallest(card: SimulatedCard) -> None:
    pipeline = load(card, free_mib=40)
    assert CONTEXT // 3 < pipeline.infos[0].capabilities.kv_tokens < CONTEXT
    assert largest_batch(card, pipeline) == SMALLEST_BATCH


def test_an_explicit_context_that_does_not_fit_is_refused(card: SimulatedCard) -> None:
    with pytest.raises(NoMemory, match="--context asks for 65,536 tokens"):
        load(card, free_mib=40, min_context=CONTEXT)


def test_a_refused_allocation_is_followed_by_a_smaller_one(
    card: SimulatedCard, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Some drivers report memory as free that other programs hold.
    monkeypatch.setattr(allocator, "free_memory", lambda: CARD_MIB << 20)
    pipeline = load(card, free_mib=400)
    refused = [event for event in card.new_events() if event.name == "refused"]
    assert 0 < len(refused) == len(set(refused))
    assert pipeline.infos[0].capabilities.kv_tokens >= CONTEXT
    assert largest_batch(card, pipeline) == FULL_BATCH


def test_simulate_context_bytes_counts_host_buffers_on_unified_memory(tmp_path: Path) -> None:
    skip_without_card()
    file = tiny_gguf("gemma4", 6, tmp_path)
    size = ContextSize(CONTEXT, sequences=1)
    card = SimulatedCard(tmp_path / "card", computes=False, integrated=True)
    with card.plugged_in():
        model = LlamaModel([file])
        card.new_events()
        LlamaContext(model, size, ContextOptions()).close()
        buffers = [event for event in card.new_events() if event.name in ("alloc", "pinned")]
        simulated = simulate_context_bytes(simulate(read_header(file)), size, ContextOptions())
    assert simulated == pytest.approx(sum(buffer.size for buffer in buffers), rel=0.02)
