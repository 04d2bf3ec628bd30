"""Validates a stage when it has loaded: the same prompts must give the same outputs, however they
are divided into steps.

This knows only `ModelRunner`. A backend's `validation.py` supplies its reference, and says what a
mismatch costs: a fast path, or the load.
"""

import logging
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from pxd.executors.checks.probe import encode_inputs
from pxd.executors.protocol import Mismatch
from pxd.executors.runner import ForwardBatch, ForwardOutput, ModelRunner
from pxd.wire import NewBlocks, NewRequest, Row, SamplingParams, Step, Tensor

log = logging.getLogger("pxd.executors")

TOLERANCE_FLOAT32 = 0.001
TOLERANCE = 0.03
"""The `distance` that rounding explains. A wrong position, or padding that counts as history,
causes several percent at least."""
MAX_ROUNDING = 0.15
"""A model that amplifies rounding gets its measured rounding error as extra tolerance. This caps
the extra, or any error would pass."""

LENGTHS = (12, 7, 4)
"""The default lengths of the test prompts."""
BLOCK_TABLES = ((3, 0), (2,), (1,))
"""The blocks of each test prompt. Only the first prompt may be longer than a block."""
NUM_BLOCKS = 4
DECODED = 3
"""How many consecutive tokens a test decodes."""

Floats = NDArray[np.float32]
Outputs = Mapping[int, Floats]
"""By prompt, its hidden states or logits from position 0 on, ``(tokens, n)``."""
Forward = Callable[[ForwardBatch], ForwardOutput]


class Span(NamedTuple):
    """The positions [start, end) of a prompt. A step is a sequence of spans."""

    prompt: int
    start: int
    end: int


def token_by_token(*spans: Span) -> list[list[Span]]:
    """The steps that decode spans of the same length in a batch."""
    return [
        [Span(span.prompt, span.start + offset, span.start + offset + 1) for span in spans]
        for offset in range(spans[0].end - spans[0].start)
    ]


def distance(actual: Floats, expected: Floats, baseline: Floats | float = 0.0) -> float:
    """Return the error of `actual` ``(tokens, n)``, relative to what `expected` adds to `baseline`.

    This is the median over tokens, because rounding alone can send single tokens to other experts.
    The result is NaN if any value is not finite.
    """
    with np.errstate(all="ignore"):
        errors = np.linalg.norm(actual - expected, axis=1)
        sizes = np.maximum(np.linalg.norm(expected - baseline, axis=1), 1e-30)
        return float(np.median(errors / sizes)) if np.isfinite(errors).all() else np.nan


def check_tolerance(
    what: str, error: float, tolerance: float, rounding: Callable[[], float] = lambda: 0.0
) -> None:
    """Check that `error` is tolerable, and not NaN. Raises `Mismatch`, beginning with `what`.

    `rounding` measures the error that rounding alone causes. It is called only if needed.
    """
    log.debug("%s by %.3g", what, error)
    if not (error <= tolerance or error <= tolerance + min(rounding(), MAX_ROUNDING)):
        how = "values that are not finite" if np.isnan(error) else f"{error:.1%}"
        raise Mismatch(f"{what} by {how}")


class Validator:
    """Runs three fixed prompts on a stage that has no requests, and leaves its KV cache empty.

    `prompts` are random int32 token ids ``(length,)`` or float32 hidden states ``(length, width)``.
    Methods pass on whatever the runner raises.
    """

    def __init__(
        self, runner: ModelRunner, tolerance: float, lengths: Sequence[int] = LENGTHS
    ) -> None:
        self.runner = runner
        self.tolerance = tolerance
        self._lengths = lengths
        config = runner.config
        rng = np.random.default_rng(0)
        self.prompts: list[NDArray[np.int32] | Floats] = []
        for length in lengths:
            if config.first:
                # The end of a vocabulary has tokens that were never trained.
                self.prompts.append(rng.integers(0, config.vocab_size // 2, length, np.int32))
            else:
                shape = length, runner.input_width(config.hidden_dtype)
                bits = rng.standard_normal(shape, np.float32).view(np.uint32)
                self.prompts.append((bits >> 16 << 16).view(np.float32))  # exact in 16 bits, too

    def run(self, steps: Sequence[Sequence[Span]], forward: Forward | None = None) -> Outputs:
        """Run steps that continue each prompt from its start, with `forward` if that is given."""
        runner = self.runner
        cache = self.runner.kv_cache
        dtype = "i32" if runner.config.first else runner.config.hidden_dtype
        outputs: dict[int, list[Floats]] = {span.prompt: [] for spans in steps for span in spans}
        open_step = Step(
            pipeline="validation",
            session=0,
            step=0,
            rows=(),
            tensor=Tensor("i32", (0,)),
            new_requests=tuple(NewRequest(prompt, SamplingParams()) for prompt in outputs),
            new_blocks=tuple(NewBlocks(prompt, BLOCK_TABLES[prompt]) for prompt in outputs),
        )
        try:
            cache.open(open_step)
            for spans in steps:
                rows = [
                    Row(prompt, start, end - start, end - start) for prompt, start, end in spans
                ]
                inputs = np.concatenate([self.prompts[n][start:end] for n, start, end in spans])
                tables = [cache.block_table(span.prompt) for span in spans]
                batch = ForwardBatch.build(rows, tables, *encode_inputs(inputs, dtype))
                output = (forward or runner.forward)(batch)
                [values] = runner.ops.to_numpy(runner.ops.float32(output.values))
                parts = np.split(values, batch.query_start_loc[1:-1])
                for span, part in zip(spans, parts, strict=True):
                    cache.commit(*span)
                    outputs[span.prompt].append(part)
        finally:
            cache.discard(outputs)
            cache.clear()
        return {prompt: np.concatenate(parts) for prompt, parts in outputs.items()}

    def whole_prompts(self, forward: Forward | None = None) -> Outputs:
        """Run each prompt alone, in one step."""
        return self.run([[Span(n, 0, length)] for n, length in enumerate(self._lengths)], forward)

    def error(self, actual: Outputs, expected: Outputs, spans: Sequence[Span]) -> float:
        """The largest `distance` of the spans, relative to what the stage adds to its input."""
        errors = []
        for prompt, start, end in spans:
            actual_span = actual[prompt][start:end]
            expected_span = expected[prompt][start:end]
            inputs = self.prompts[prompt][start:end]
            baseline: Floats | float = 0.0
            if self.runner.config.last:
                # Some models suppress tokens with -inf.
                kept = ~np.isneginf(expected_span).all(axis=0)
                actual_span = actual_span[:, kept]
                expected_span = expected_span[:, kept]
                baseline = expected_span.mean(axis=1, keepdims=True)
            elif inputs.shape == expected_span.shape:
                baseline = inputs.astype(np.float32)
            errors.append(distance(actual_span, expected_span, baseline))
        return float(np.max(errors))

    def check_steps(self, whole: Outputs, cuts: Sequence[int], forward: Forward | None) -> None:
        """Check that batching, chunking at `cuts`, and decoding all reproduce `whole`.

        `whole` is the result of `whole_prompts`. Raises `Mismatch`.
        """
        first_chunks = [Span(n, 0, cut) for n, cut in enumerate(cuts)]
        lone_decodes = Span(0, self._lengths[0] - DECODED, self._lengths[0])
        ends = [lone_decodes.start, *self._lengths[1:]]
        second_chunks = [Span(n, cuts[n], end - DECODED) for n, end in enumerate(ends)]
        batched_decodes = [Span(n, end - DECODED, end) for n, end in enumerate(ends)][::-1]
        outputs = self.run(
            [
                first_chunks,
                second_chunks,
                *token_by_token(*batched_decodes),
                *token_by_token(lone_decodes),
            ],
            forward,
        )
        for what, spans in (
            ("a batch of prompts", first_chunks),
            ("a prompt in chunks", second_chunks),
            ("decoding in a batch", batched_decodes),
            ("decoding", [lone_decodes]),
        ):
            error = self.error(outputs, whole, spans)
            check_tolerance(f"{what} differs from a whole prompt", error, self.tolerance)

    def check_batched_decoding(self, nudged: Forward) -> None:
        """Check that requests of different lengths decode the same in a batch as alone.

        `nudged` is a forward pass that first changes the last bits of the KV cache, to measure the
        effect of rounding. Raises `Mismatch`.
        """

        def error(lengths: Sequence[int], forward: Forward | None = None) -> float:
            """Compare plain decoding with a batch or, if given, with unbatched `forward`."""
            prefills = [[Span(n, 0, length)] for n, length in enumerate(lengths)]
            decodes = [Span(n, length, length + 1) for n, length in enumerate(lengths)]
            after_batch = Span(2, lengths[2] + 1, lengths[2] + 2)
            plain = [*prefills, *([span] for span in decodes), [after_batch]]
            outputs = self.run(plain if forward else [*prefills, decodes, [after_batch]], forward)
            return self.error(outputs, self.run(plain), [*decodes, after_batch])

        def rounding() -> float:
            # A batch uses other kernels, even without padding.
            return error(uneven, nudged) + 3 * error([uneven[2]] * 3)

        uneven = [length - 2 for length in self._lengths]
        check_tolerance(
            "a batch differs from single requests", error(uneven), self.tolerance, rounding
        )

    def check_draft_tokens(self, nudged: Forward) -> None:
        """Check that several tokens in one step give the same outputs as one by one.

        One known model has masks that are right only for whole prompts. Raises `Mismatch`.
        """
        draft = Span(0, self._lengths[0] - DECODED, self._lengths[0])
        prefill = [Span(0, 0, draft.start)]
        decodes = token_by_token(draft)
        plain = self.run([prefill, *decodes])
        check_tolerance(
            "several tokens in one step differ from single ones",
            self.error(self.run([prefill, [draft]]), plain, [draft]),
            self.tolerance,
            lambda: self.error(self.run([prefill, *decodes], nudged), plain, [draft]),
        )

    def check_decoding(self, what: str, forward: Forward, size: int) -> None:
        """Compare another way to decode `size` requests with the runner's. Raises `Mismatch`."""
        spans = [Span(prompt, 0, 1 + DECODED) for prompt in range(size)]
        steps = token_by_token(*spans)
        error = self.error(self.run(steps, forward), self.run(steps), spans)
        check_tolerance(f"{what} differs from plain decoding", error, self.tolerance)
