"""Validates a stage when it has loaded: the same prompts must give the same outputs, however they
are divided into steps.

This knows only `ModelRunner`. A backend's `validation.py` supplies its reference, and says what a
mismatch costs: a fast path, or the load.

Each check runs up to three short random prompts in two ways, and compares the outputs. A step (one
batch) is written as a list of `Span`s. For example, `[[Span(0, 0, 5)], [Span(0, 5, 6)]]` prefills
five tokens of prompt 0, and then decodes one. Nothing is sampled: "decoding" feeds the prompt's own
next token, so both ways have the same inputs.

Errors are relative: 0.03 means 3%. Where a method takes `forward`, that is the forward pass under
test; None stands for the runner's own.

Tolerances are wide, so validation finds a wrong kernel or layout, but not a slightly inaccurate
one.
"""

import logging
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from pxd.executors.protocol import Mismatch
from pxd.request_options import SamplingParams
from pxd.wire import NewBlocks, NewRequest, Row, Step, Tensor
from pxd.worker.checks.probe import encode_inputs
from pxd.worker.runner import ForwardBatch, ForwardOutput, ModelRunner

log = logging.getLogger(__name__)

TOLERANCE_FLOAT32 = 0.001
TOLERANCE = 0.03
"""The `median_relative_error` that rounding explains. A wrong position, or padding that counts as
history, causes several percent at least."""
MAX_ROUNDING_ERROR = 0.15
"""A model that amplifies rounding gets its measured rounding error as extra tolerance. This caps
the extra, or any error would pass."""

PROMPT_LENGTHS = (12, 7, 4)
"""The default lengths of the test prompts, in tokens."""
SHORTEST_PROMPT = 2
"""The index of the shortest test prompt, which a batch pads the most."""
BLOCK_TABLES = ((3, 0), (2,), (1,))
"""The blocks of each test prompt. Only the first prompt may be longer than a block."""
NUM_BLOCKS = 4
NUM_DECODED = 3
"""How many consecutive tokens a test decodes."""
BATCH_ROUNDING_MARGIN = 3
"""A padded batch may have this many times the error of a batch without padding."""

Floats = NDArray[np.float32]
Outputs = Mapping[int, Floats]
"""By prompt, its hidden states or logits from position 0 on, ``(tokens, n)``."""
Forward = Callable[[ForwardBatch], ForwardOutput]


class Span(NamedTuple):
    """The positions [start, end) of a prompt. A step is a sequence of spans."""

    prompt: int
    start: int
    end: int


def build_decode_steps(*spans: Span) -> list[list[Span]]:
    """The steps that decode spans of the same length in a batch."""
    return [
        [Span(span.prompt, span.start + offset, span.start + offset + 1) for span in spans]
        for offset in range(spans[0].end - spans[0].start)
    ]


def median_relative_error(
    actual: Floats, expected: Floats, baseline: Floats | float = 0.0
) -> float:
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
    # Written with `not`, so that NaN fails.
    if not (error <= tolerance or error <= tolerance + min(rounding(), MAX_ROUNDING_ERROR)):
        how = "values that are not finite" if np.isnan(error) else f"{error:.1%}"
        raise Mismatch(f"{what} by {how}")


class Validator:
    """Runs three fixed prompts on a stage that has no requests, and leaves its KV cache empty.

    `prompts` are random int32 token ids ``(length,)`` or float32 hidden states ``(length, width)``.
    Methods pass on whatever the runner raises.
    """

    def __init__(
        self, runner: ModelRunner, tolerance: float, lengths: Sequence[int] = PROMPT_LENGTHS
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
                # Clear the low 16 bits, so that a stage with 16-bit inputs gets the same values.
                self.prompts.append((bits >> 16 << 16).view(np.float32))

    def run(self, steps: Sequence[Sequence[Span]], forward: Forward | None = None) -> Outputs:
        """Run steps that continue each prompt from its start, with `forward` if that is given."""
        runner = self.runner
        cache = self.runner.kv_cache
        dtype = "i32" if runner.config.first else runner.config.hidden_dtype
        outputs: dict[int, list[Floats]] = {span.prompt: [] for spans in steps for span in spans}
        # A step without rows, which only opens a request for each prompt and assigns its blocks.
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
                # Every position counts as a sample, so that a last stage returns all logits.
                rows = [
                    Row(prompt, start, num_tokens=end - start, num_samples=end - start)
                    for prompt, start, end in spans
                ]
                inputs = np.concatenate([self.prompts[n][start:end] for n, start, end in spans])
                tables = [cache.block_table(span.prompt) for span in spans]
                batch = ForwardBatch.build(rows, tables, *encode_inputs(inputs, dtype))
                output = (forward or runner.forward)(batch)
                [values] = runner.ops.to_numpy(runner.ops.float32(output.values))
                # Split the batch's output at the boundaries between its rows.
                parts = np.split(values, batch.query_start_loc[1:-1])
                for span, part in zip(spans, parts, strict=True):
                    cache.commit(span.prompt, span.start, span.end)
                    outputs[span.prompt].append(part.copy())  # A runner may reuse its buffer.
        finally:
            cache.discard(outputs)
            cache.clear()
        return {prompt: np.concatenate(parts) for prompt, parts in outputs.items()}

    def run_whole_prompts(self, forward: Forward | None = None) -> Outputs:
        """Run each prompt alone, in one step."""
        return self.run([[Span(n, 0, length)] for n, length in enumerate(self._lengths)], forward)

    def max_error(self, actual: Outputs, expected: Outputs, spans: Sequence[Span]) -> float:
        """The largest `median_relative_error` of the spans, relative to what the stage adds to its
        input."""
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
                # A constant added to all logits means nothing, so it does not count as signal.
                baseline = expected_span.mean(axis=1, keepdims=True)
            elif inputs.shape == expected_span.shape:
                # The residual stream passes the input through, which would hide the layers' errors.
                baseline = inputs.astype(np.float32)
            errors.append(median_relative_error(actual_span, expected_span, baseline))
        return float(np.max(errors))

    def check_steps(
        self, whole: Outputs, first_chunk_ends: Sequence[int], forward: Forward | None
    ) -> None:
        """Check that batching, chunked prefill and decoding all reproduce `whole`.

        All prompts run together: a first chunk up to their `first_chunk_ends`, a second chunk, and
        `NUM_DECODED` single tokens. Then prompt 0 decodes its last `NUM_DECODED` tokens alone.

        `whole` is the result of `run_whole_prompts`. Raises `Mismatch`.
        """
        # For example, if prompt 0 has 12 tokens and a first chunk of 4, its chunks are [0, 4) and
        # [4, 6). It decodes [6, 9) in a batch, and [9, 12) alone.
        first_chunks = [
            Span(prompt, 0, chunk_end) for prompt, chunk_end in enumerate(first_chunk_ends)
        ]
        lone_decodes = Span(0, self._lengths[0] - NUM_DECODED, self._lengths[0])
        batched_ends = [lone_decodes.start, *self._lengths[1:]]
        second_chunks = [
            Span(prompt, first_chunk_ends[prompt], end - NUM_DECODED)
            for prompt, end in enumerate(batched_ends)
        ]
        # Reversed, so that the rows come in another order than in the steps before.
        batched_decodes = [
            Span(prompt, end - NUM_DECODED, end) for prompt, end in enumerate(batched_ends)
        ][::-1]
        outputs = self.run(
            [
                first_chunks,
                second_chunks,
                *build_decode_steps(*batched_decodes),
                *build_decode_steps(lone_decodes),
            ],
            forward,
        )
        for what, spans in (
            ("a batch of prompts", first_chunks),
            ("a prompt in chunks", second_chunks),
            ("decoding in a batch", batched_decodes),
            ("decoding", [lone_decodes]),
        ):
            error = self.max_error(outputs, whole, spans)
            check_tolerance(f"{what} differs from a whole prompt", error, self.tolerance)

    def check_batched_decoding(self, perturbed_forward: Forward) -> None:
        """Check that requests of different lengths decode the same in a batch as alone.

        `perturbed_forward` is a forward pass that first changes the last bits of the KV cache, to
        measure the effect of rounding. Raises `Mismatch`.
        """

        def decode_error(
            lengths: Sequence[int], forward: Forward | None, *, batched: bool
        ) -> float:
            """Prefill `lengths` tokens, decode, and compare with plain, unbatched decoding."""
            prefills = [[Span(prompt, 0, length)] for prompt, length in enumerate(lengths)]
            decodes = [Span(prompt, length, length + 1) for prompt, length in enumerate(lengths)]
            # One more token shows whether the batch has left the KV cache intact.
            after_batch = Span(
                SHORTEST_PROMPT, lengths[SHORTEST_PROMPT] + 1, lengths[SHORTEST_PROMPT] + 2
            )
            plain_steps = [*prefills, *([span] for span in decodes), [after_batch]]
            batched_steps = [*prefills, decodes, [after_batch]]
            outputs = self.run(batched_steps if batched else plain_steps, forward)
            return self.max_error(outputs, self.run(plain_steps), [*decodes, after_batch])

        # Leave two tokens of each prompt: one for the batch, and one for after it.
        uneven_lengths = [length - 2 for length in self._lengths]

        def measure_rounding() -> float:
            cache_rounding = decode_error(uneven_lengths, perturbed_forward, batched=False)
            # Equal lengths need no padding, so this error is only that of the batch's kernels.
            equal_lengths = [uneven_lengths[SHORTEST_PROMPT]] * len(PROMPT_LENGTHS)
            kernel_rounding = decode_error(equal_lengths, None, batched=True)
            return cache_rounding + BATCH_ROUNDING_MARGIN * kernel_rounding

        error = decode_error(uneven_lengths, None, batched=True)
        check_tolerance(
            "a batch differs from single requests", error, self.tolerance, measure_rounding
        )

    def check_draft_tokens(self, perturbed_forward: Forward) -> None:
        """Check that several tokens in one step give the same outputs as one by one.

        One known model has masks that are right only for whole prompts. `perturbed_forward` is as
        in `check_batched_decoding`. Raises `Mismatch`.
        """
        draft = Span(0, self._lengths[0] - NUM_DECODED, self._lengths[0])
        prefill = [Span(0, 0, draft.start)]
        decodes = build_decode_steps(draft)
        plain = self.run([prefill, *decodes])
        check_tolerance(
            "several tokens in one step differ from single ones",
            self.max_error(self.run([prefill, [draft]]), plain, [draft]),
            self.tolerance,
            lambda: self.max_error(
                self.run([prefill, *decodes], perturbed_forward), plain, [draft]
            ),
        )

    def check_decoding(self, what: str, forward: Forward, size: int) -> None:
        """Compare another way to decode `size` requests with the runner's. Raises `Mismatch`."""
        spans = [Span(prompt, 0, 1 + NUM_DECODED) for prompt in range(size)]
        steps = build_decode_steps(*spans)
        error = self.max_error(self.run(steps, forward), self.run(steps), spans)
        check_tolerance(f"{what} differs from plain decoding", error, self.tolerance)
