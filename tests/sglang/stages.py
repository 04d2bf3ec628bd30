"""Pipelines of SGLang stages behind the real head, and what transformers answers."""

import itertools
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModelForCausalLM

from pxd.executors.protocol import LoadSpec
from pxd.scheduler.requests import EngineRequest
from tests.backends.scheduled import ScheduledPipeline
from tests.sglang.remote import opened
from tests.worker.load_harness import serve

LAYERS = 6
KV_BYTES = 2 << 20


class Stages(ScheduledPipeline):
    def serve(self, requests: Sequence[EngineRequest], proposer: Any = None, **options: Any):
        """Each request's output. Up to two steps are in flight, or more with speculation."""
        return serve(self, requests, proposer, max_in_flight=6 if proposer else 2, **options)


@contextmanager
def pipeline(
    path: Path, cuts: Sequence[int], kinds: Sequence[str] = (), **options: Any
) -> Iterator[Stages]:
    specs = [
        LoadSpec(path=str(path), start=start, end=end, **{"kv_bytes": KV_BYTES, **options})
        for start, end in itertools.pairwise([0, *cuts, LAYERS])
    ]
    with opened(specs, kinds) as stages:
        yield Stages(*zip(*stages, strict=True))


class Reference:
    """The model as transformers runs it, whole, one request at a time and without a cache."""

    def __init__(self, path: Path) -> None:
        self.model = AutoModelForCausalLM.from_pretrained(path, dtype="auto").eval()

    @torch.no_grad()
    def logits(self, tokens: Sequence[int]) -> torch.Tensor:
        """``(positions, vocabulary)``"""
        return self.model(torch.tensor([list(tokens)])).logits[0].float()

    def answer(self, tokens: Sequence[int], count: int) -> list[int]:
        sequence = list(tokens)
        for _ in range(count):
            sequence.append(int(self.logits(sequence)[-1].argmax()))
        return sequence[len(tokens) :]
