"""Measures how far `--kv-bits 8` moves a model's predictions for a text, in one process."""

import argparse
from collections.abc import Iterator
from pathlib import Path

import numpy as np
from tokenizers import Tokenizer

from pxd.executors.protocol import LoadSpec
from pxd.model_options import KvBits, ModelVariant
from pxd.request_options import SamplingParams
from pxd.scheduler.blocks import blocks_for
from pxd.wire import NewBlocks, NewRequest, Row, Step, Tensor
from pxd.worker.backend import Backend
from pxd.worker.runner import ForwardBatch

CHUNK = 256
TEXT = Path(__file__).resolve().parents[2] / "pxd/docs/api.md"


def logprobs(kind: str, model: Path, bits: KvBits, tokens: np.ndarray) -> Iterator[np.ndarray]:
    """For each chunk of int32 `tokens`, float32 log probabilities ``(tokens, vocab)``."""
    backend = Backend(kind)
    engine, layers = backend.engine(lambda _: None), backend.describe(model).layers
    spec = LoadSpec(path=str(model), start=0, end=layers, variant=ModelVariant(kv_bits=bits))
    engine.load(spec, lambda _: None)
    opening = Step(
        pipeline="p",
        session=0,
        step=0,
        rows=(),
        tensor=Tensor("i32", (0,)),
        new_requests=(NewRequest(0, SamplingParams()),),
        new_blocks=(NewBlocks(0, tuple(range(blocks_for(len(tokens))))),),
    )
    engine.step(opening, b"")
    assert engine.runner is not None
    tables = [engine.runner.kv_cache.block_table(0)]
    for start in range(0, len(tokens), CHUNK):
        some = tokens[start : start + CHUNK]
        row = Row(0, start, len(some), len(some))
        batch = ForwardBatch.build([row], tables, Tensor("i32", some.shape), some.tobytes())
        logits = np.array(engine.runner.forward(batch).values.tolist(), np.float32)
        logits -= logits.max(-1, keepdims=True)
        yield logits - np.log(np.exp(logits).sum(-1, keepdims=True))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model", type=Path, help="a directory; it is loaded twice")
    parser.add_argument("--executor", choices=("mlx", "torch"), default="torch")
    parser.add_argument("--text", type=Path, default=TEXT)
    parser.add_argument("--tokens", type=int, default=3072, help="at most 16,384")
    given = parser.parse_args()
    encoded = Tokenizer.from_file(str(given.model / "tokenizer.json")).encode(
        given.text.read_text()
    )
    tokens = np.array(encoded.ids[: given.tokens], "<i4")
    runs = (logprobs(given.executor, given.model, bits, tokens) for bits in (16, 8))
    divergences, agreements = [], []
    for plain, quantized in zip(*runs, strict=True):
        divergences += list((np.exp(plain) * (plain - quantized)).sum(-1))
        agreements += list(plain.argmax(-1) == quantized.argmax(-1))
    print(
        f"{len(tokens)} tokens: mean KL divergence {np.mean(divergences):.5f} nats,",
        f"max {max(divergences):.3f}; the same likeliest token at {np.mean(agreements):.1%}",
    )


if __name__ == "__main__":
    main()
