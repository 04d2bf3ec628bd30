"""A prompt that runs alone, in virtual time, on stages whose steps take a + b * tokens."""

import pytest

from pxd.engine.chunk_size import MAX_STEP_S, ChunkSizer

MAX_CHUNK = 2048
MACHINES = {
    "cpu": (0.1, 12e-3),
    "mac": (0.15, 8e-3),
    "mac with experts": (0.4, 1.5e-3),
    "4090": (0.2, 0.5e-3),
    "spark": (1.25, 1.44e-3),
}
"""Seconds for a step of the whole model, and for each of its tokens."""


def run(machine: str, stages: int, prompt: int, chunk: int | ChunkSizer) -> tuple[float, float]:
    """The prompt's time and that of its longest step."""
    (a, b), sizer = MACHINES[machine], chunk if isinstance(chunk, ChunkSizer) else None
    free, in_flight, now, left, longest = [0.0] * stages, [], 0.0, prompt, 0.0
    while left or in_flight:
        if left and len(in_flight) < stages + (stages > 1):
            count = min(left, int(min(max(sizer.best(prompt), 64), MAX_CHUNK)) if sizer else chunk)
            left, done, longest = left - count, now, max(longest, a + b * count)
            for stage in range(stages):
                free[stage] = done = max(done, free[stage]) + (a + b * count) / stages
            in_flight.append((count, done))
        else:
            count, done = in_flight.pop(0)
            if sizer:
                sizer.add(count, done - now, was_idle=not now)
            now = done
    return now, longest


@pytest.mark.parametrize("stages", [1, 2, 3])
@pytest.mark.parametrize("machine", MACHINES)
def test_it_is_nearly_as_fast_as_with_the_best_fixed_chunk(machine: str, stages: int) -> None:
    sizer = ChunkSizer(stages)
    (first, longest), (second, _) = (run(machine, stages, 30_000, sizer) for _ in range(2))
    best = min(run(machine, stages, 30_000, chunk)[0] for chunk in range(64, MAX_CHUNK + 1, 64))
    assert first <= 1.25 * best  # It begins with one block, as it knows nothing yet.
    assert second <= 1.1 * best
    assert longest <= MAX_STEP_S


def test_a_short_prompt_keeps_both_stages_busy() -> None:
    assert run("cpu", 2, 2000, ChunkSizer(2))[0] < 0.65 * run("cpu", 1, 2000, MAX_CHUNK)[0]


def test_one_noisy_step_does_not_keep_chunks_small() -> None:
    sizer = ChunkSizer(1)
    for work, seconds in ((128, 2.0), (64, 0.9)):
        sizer.add(work, seconds, was_idle=True)
    assert sizer.best(7000, decode_s=0.1) > 300
