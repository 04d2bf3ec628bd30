"""Runs a draft file as a second model on the last stage, as `common/speculative.cpp` does.

It holds an MTP head, or a DFlash or DSpark model. It is loaded and freed with the KV cache, as it
is a part of the `Layout`. Whatever fails here is recorded for the fast path "mtp", and the stage
goes on without it.
"""

from functools import partial
from pathlib import Path

import numpy as np

from pxd.backends.llama_cpp.context import Batch, ContextOptions, ContextSize, Floats, LlamaContext
from pxd.backends.llama_cpp.forked import JobFailed, run_forked
from pxd.backends.llama_cpp.library import llama
from pxd.backends.llama_cpp.model import LlamaModel, strip_tokenizer
from pxd.backends.llama_cpp.mtp_head import ARCHITECTURES, LlamaMtpHead, head_tensors
from pxd.backends.llama_cpp.stage_header import EMBEDDING, LM_HEAD
from pxd.executors.protocol import ExecutorError, ModelRefused
from pxd.models.formats.gguf import GgufHeader, GgufTensor, read_header
from pxd.models.gguf.directory import DFLASH, DRAFT_FILE, read_metadata_value, read_model_header
from pxd.planning.cost.llama_cpp_cache import LayerSizes
from pxd.planning.layout import FULL_BATCH
from pxd.planning.model import DraftCost
from pxd.scheduler.cache_sizes import HOUSEHOLD_REQUESTS
from pxd.wire import MAX_MTP_TOKENS, MTP_CONTEXT
from pxd.worker.checks.fast_paths import is_fast_path_allowed, record_fast_path, try_fast_path
from pxd.worker.mtp import MAX_MTP_BATCH
from pxd.worker.runner import MtpRow
from pxd.worker.sampling.candidates import Candidates, DeviceLogits

_LARGE_HEADS = ("glm5-next",)
"""Their built-in MTP head takes gigabytes. It is loaded like a draft file, so that it can yield."""


class LlamaBlockHead(LlamaContext):
    """Implements `pxd.worker.runner.BlockHead`, for DFlash, DFlash2 and DSpark."""

    max_sequences = HOUSEHOLD_REQUESTS  # Each may need a sliding window of its own.

    def __init__(self, model: LlamaModel, options: ContextOptions, header: GgufHeader) -> None:
        size = ContextSize(
            MTP_CONTEXT, self.max_sequences, batch=MAX_MTP_BATCH, outputs=MAX_MTP_TOKENS + 1
        )
        self._num_candidates: int = llama.llama_model_dflash_selector_top_k(model.pointer)
        if self._num_candidates:  # DFlash2 selects its own.
            options = options._replace(finds_candidates=False)
        super().__init__(model, size, options)
        setting = partial(read_metadata_value, header)
        # A block is the last token and then masks. Each mask's row drafts its own position, but
        # most DSpark models predict the next one from every row.
        predicts_next = "markov_w1.weight" in header.tensors
        self._first_row = 0 if predicts_next and setting(".sample_from_anchor", bool, True) else 1
        num_rows = min(setting(".block_size", int, 16), self._first_row + MAX_MTP_TOKENS)
        self._masks = [setting("tokenizer.ggml.mask_token_id", int)] * (num_rows - 1)
        self._has_causal_blocks = setting(".attention.causal", bool, False)
        if self._num_candidates:
            self.keep_all_rows()

    def read(self, hidden: Floats, position: int, sequence: int) -> None:
        self._decode_at(position, sequence, hidden, wants_logits=False)

    def draft(self, token: int, position: int, sequence: int) -> Floats | Candidates | list[int]:
        block = np.array([token, *self._masks], np.int32)
        width = self._num_candidates
        logits = self._decode_at(position, sequence, block, wants_logits=not width)
        if isinstance(logits, DeviceLogits):
            return logits.candidates.take(range(self._first_row, len(block)))
        if not width:
            return logits[self._first_row :]
        # A row of DFlash2 has its candidates, then their scores after each of the previous row's.
        tokens = []
        choice = 0
        for row in self.mtp_hidden(len(block))[1:]:
            scores = row[width : width + width * width].reshape(width, width)
            check_finite(scores[choice])
            choice = int(scores[choice].argmax())
            tokens.append(int(row[choice]) % self.model.vocab_size)
        return tokens

    def _decode_at(
        self, position: int, sequence: int, inputs: np.ndarray, *, wants_logits: bool
    ) -> Floats | DeviceLogits:
        self.remove(sequence, position)
        positions = np.arange(position, position + len(inputs), dtype=np.int32)
        sequences = np.full_like(positions, sequence)
        outputs = np.full(len(inputs), wants_logits)
        batch = Batch(inputs, positions, sequences, outputs, causal=self._has_causal_blocks)
        return self.decode_for_sampling(batch)


DraftHead = LlamaMtpHead | LlamaBlockHead


class DraftModel:
    """The drafter of the model in `directory`, for a last stage that begins at layer `start`."""

    def __init__(self, directory: Path, options: ContextOptions, start: int = 0) -> None:
        self._file = directory / DRAFT_FILE
        self._target = read_model_header(directory)
        self._options = options
        self._start = start

    def measure(self, simulated: LlamaModel, sizes: LayerSizes) -> DraftCost | None:
        """Return its cost beside a stage; None if there is no drafter that can work with that."""
        has_large_head = self._target.architecture in _LARGE_HEADS and head_tensors(self._target)
        if not (has_large_head or self._file.exists()) or not is_fast_path_allowed("mtp"):
            return None
        if not (sizes.is_paged or sizes.can_snapshot):
            record_fast_path("mtp", "llama.cpp cannot undo this model's draft tokens")
            return None
        try:
            return run_forked(partial(self._simulate, simulated), DraftCost)
        except (JobFailed, ExecutorError) as error:
            record_fast_path("mtp", f"its drafter cannot be used: {error}")
            return None

    def _simulate(self, target: LlamaModel) -> DraftCost:
        header = self._read_header()
        layers = self._target_layers(header)
        # A simulation has no context to borrow from.
        tensors = {**self._shared_tensors(), **header.tensors}
        if tensors[EMBEDDING].shape != self._target.tensors[EMBEDDING].shape:
            raise ModelRefused("it belongs to another model")
        head = self._open(header._replace(tensors=tensors), None)
        is_as_wide = bool(layers) or head.model.output_size == target.output_size
        if not is_as_wide or max(layers, default=0) > target.layers:
            raise ModelRefused("it belongs to another model")
        first_layer = min(layers, default=target.layers)
        if first_layer < self._start:
            raise ModelRefused(f"it reads layer {first_layer}, which is on another device")
        # A batch's hidden states are in the model's graph, in its output, and in our copy.
        hidden_bytes = 3 * 4 * FULL_BATCH * (len(layers) * target.hidden_size or target.output_size)
        weight_bytes = sum(tensor.nbytes for tensor in header.tensors.values())
        return DraftCost(
            memory_bytes=weight_bytes + head.cache_bytes + head.compute_bytes + hidden_bytes,
            file_bytes=self._file.stat().st_size if self._file.exists() else 0,
            first_layer=first_layer,
        )

    def load(self, context: LlamaContext) -> DraftHead | None:
        """Load it, and have the empty `context` feed it. Return None if their first pass fails."""
        head = None

        def run() -> None:
            nonlocal head
            header = self._read_header()
            head = self._open(header, context)
            context.feed_drafter(self._target_layers(header))
            _test_first_pass(context, head)

        is_usable = try_fast_path("mtp", run)
        context.remove(0)
        if not is_usable:
            context.feed_drafter((), is_on=False)
        return head if is_usable else None

    def _shared_tensors(self) -> dict[str, GgufTensor]:
        tensors = self._target.tensors
        return {EMBEDDING: tensors[EMBEDDING], LM_HEAD: tensors.get(LM_HEAD, tensors[EMBEDDING])}

    def _read_header(self) -> GgufHeader:
        """Return its header, with those tensors of the model that it lacks and cannot borrow."""
        target = self._target
        shared = self._shared_tensors()
        if target.architecture in _LARGE_HEADS and (tensors := head_tensors(target)):
            shared["output_norm.weight"] = target.tensors["output_norm.weight"]
            header = target._replace(tensors=tensors)
        else:
            header = read_header(self._file)
        is_tested = header.architecture in (DFLASH, *ARCHITECTURES, *_LARGE_HEADS)
        if not is_tested or any("lilicorr" in key for key in header.metadata):
            raise ModelRefused("pxd does not run this kind")
        if header.architecture == DFLASH:
            # It borrows `lm_head`. A last stage has the embeddings only if they are tied to that.
            shared = {EMBEDDING: shared[EMBEDDING]} if LM_HEAD in target.tensors else {}
        return strip_tokenizer(header._replace(tensors={**shared, **header.tensors}))

    def _target_layers(self, header: GgufHeader) -> list[int]:
        """Return the layers whose inputs it reads; none for MTP."""
        if header.architecture != DFLASH:
            return []
        return list(read_metadata_value(header, ".target_layers", list[int]))

    def _open(self, header: GgufHeader, context: LlamaContext | None) -> DraftHead:
        """Without the stage's `context`, only simulate it."""
        is_mtp = header.architecture != DFLASH
        model = LlamaModel(header, simulate=context is None, mtp=is_mtp)
        if is_mtp:
            return LlamaMtpHead(model, self._options)
        options = ContextOptions(
            flash_attention=self._options.flash_attention,
            finds_candidates=self._options.finds_candidates,
            lender=context.pointer if context else None,
        )
        return LlamaBlockHead(model, options, header)


def _test_first_pass(context: LlamaContext, head: DraftHead) -> None:
    """Run a token through the stage too, as llama.cpp aborts if it cannot provide a layer."""
    context.decode_dummy_token(0)
    hidden = context.mtp_hidden(1)
    if isinstance(head, LlamaMtpHead):
        check_finite(head([MtpRow([0], hidden)])[0])
    else:
        head.read(hidden, position=0, sequence=0)
        check_finite(head.draft(0, position=1, sequence=0))


def check_finite(logits: Floats | Candidates | list[int]) -> None:
    """Raise `ArithmeticError` for NaN or infinity. A reduced vocabulary leaves -inf."""
    values = logits.totals if isinstance(logits, Candidates) else logits
    if not np.isfinite(np.max(values)):
        raise ArithmeticError("its drafter's logits are not finite")
