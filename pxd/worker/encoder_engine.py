"""Runs the steps of an encoder, on any backend, in place of the `Engine`.

Each row of a step is a whole text, so nothing is kept between steps. Texts of similar lengths are
padded and run together, as many as fit into the stage's memory.

An encoder is a model such as BERT, which turns a text into an embedding or, as a reranker, a query
and a document into a score. `types` are BERT's segment ids: 1 for the second text of a pair.
"""

import logging
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from pxd.executors.baseline import PROBE_TOKENS
from pxd.executors.offload_files import SlotFiles
from pxd.executors.protocol import (
    CacheSize,
    ExecutorError,
    LoadSpec,
    MemoryReport,
    Progress,
    StageInfo,
    StepOutput,
    StepRejected,
)
from pxd.executors.step_errors import NotFinite, classify_step_error
from pxd.models.config import ModelConfig
from pxd.models.describe import ModelFiles
from pxd.models.pooling import Activation, read_embedding_config
from pxd.request_options import EncoderPass
from pxd.scheduler.blocks import round_up_to_blocks
from pxd.scheduler.capabilities import Capabilities
from pxd.scheduler.sampling import Pooler
from pxd.wire import MAX_VECTORS, Buffer, Step, Tensor
from pxd.worker.loading.encoder_files import Floats, describe_encoder, read_dense
from pxd.worker.loading.model_files import open_stage_files, wrap_library_errors
from pxd.worker.step_checks import check_max_len, check_tokens, unique_request_ids

log = logging.getLogger(__name__)

Integers = NDArray[np.int64]

MIN_REPORTED_KV_TOKENS = 8192
"""The head admits requests by KV capacity, so an encoder reports at least this many tokens."""
MAX_PADDING_SHARE = 0.25
"""How much shorter than the longest text of a batch the others may be."""

_ACTIVATIONS: dict[Activation, Callable[[Floats], Floats]] = {
    "Identity": lambda values: values,
    "Sigmoid": lambda values: np.exp(-np.logaddexp(0, -values)),
    "Tanh": np.tanh,
}


class EncoderModel(Protocol):
    """An encoder as a backend has loaded it."""

    def forward(self, tokens: Integers, mask: Integers, types: Integers) -> Floats:
        """Run a batch. Inputs are int64 ``(texts, length)``, right-padded where `mask` is 0.

        Returns float32 hidden states ``(texts, length, hidden)``, or reranker logits
        ``(texts, 1)``.
        """


LoadEncoder = Callable[[LoadSpec, ModelFiles, int], EncoderModel]
"""Loads an encoder. The int is the bytes that its weights will take. Raises `ExecutorError`."""


class _Text(NamedTuple):
    tokens: Sequence[int] | Integers
    task: EncoderPass


def group_by_length(lengths: Sequence[int], max_tokens: int) -> list[list[int]]:
    """Group the indices of texts by similar length, longest first.

    With padding, a group of several texts has at most `max_tokens`.
    """
    groups: list[list[int]] = []
    for index in sorted(range(len(lengths)), key=lambda index: -lengths[index]):
        # The first text of the current group is its longest.
        longest = lengths[groups[-1][0]] if groups else 0
        has_similar_length = lengths[index] >= (1 - MAX_PADDING_SHARE) * longest
        if groups and has_similar_length and (len(groups[-1]) + 1) * longest <= max_tokens:
            groups[-1].append(index)
        else:
            groups.append([index])
    return groups


class EncoderEngine:
    """Runs an encoder behind the interface of `Engine`, which documents the methods."""

    def __init__(self, load_encoder: LoadEncoder, spec: LoadSpec, progress: Progress) -> None:
        """Load an encoder. Raises `ExecutorError`."""
        path = Path(spec.path)
        model_files = open_stage_files(spec)
        description = describe_encoder(path, model_files, spec.variant)
        if (spec.start, spec.end) != (0, description.layers):
            raise ExecutorError(description.unsupported)
        config = ModelConfig.read(path)
        self._embedding = read_embedding_config(path)
        self._vocab_size = config.vocabulary or 0
        self._context = description.context
        self._pad_token_id = config.raw.get("pad_token_id") or 0
        self._has_segment_ids = config.raw.get("type_vocab_size", 2) > 1
        # An encoder has no KV. These sizes stand for the memory that a token takes in a batch.
        token_bytes = sum(description.kv_bytes_per_token)
        self._batch_tokens = (spec.kv_bytes + spec.scratch_bytes) // token_bytes
        with wrap_library_errors():
            self._dense = [read_dense(path, layer) for layer in self._embedding.dense]
            size = sum(description.layer_bytes) + description.embedding_bytes
            self._model = load_encoder(spec, model_files, size)
        self.info = StageInfo(
            capabilities=Capabilities(
                kv_tokens=max(2 * round_up_to_blocks(self._context), MIN_REPORTED_KV_TOKENS)
            )
        )
        progress(1.0)

    def step(self, step: Step, body: Buffer) -> StepOutput:
        if not step.rows:
            return ()
        texts = self._split_into_texts(step, body)
        request_ids = unique_request_ids(step.rows)
        try:
            vectors = self._encode(texts)
            results = zip(request_ids, vectors, strict=True)
            if broken := tuple(n for n, vector in results if not np.isfinite(vector).all()):
                raise NotFinite("the results", broken)
        except Exception as error:
            log.exception("step %d failed", step.step)
            reason = f"{type(error).__name__}: {error}"
            failed = error.request_ids if isinstance(error, NotFinite) else request_ids
            raise StepRejected(classify_step_error(error), reason, failed) from error
        return tuple(vector.tobytes() for vector in vectors)

    def _split_into_texts(self, step: Step, body: Buffer) -> list[_Text]:
        """Split a step into texts. Steps come from other nodes; bad ones raise `StepRejected`."""
        check_tokens(step, body, self._vocab_size)
        check_max_len({row.request_id: row.num_tokens for row in step.rows}, self._context)
        tasks = {new.request_id: new.task for new in step.new_requests}
        tokens = np.frombuffer(body, "<i4").astype(np.int64)
        texts = []
        for row in step.rows:
            task = tasks.pop(row.request_id, None)
            is_whole = row.position == 0 and row.num_samples == 1
            if not isinstance(task, EncoderPass) or not is_whole or len(step.rows) > MAX_VECTORS:
                reason = "an encoder takes only whole texts, and does not generate"
                raise StepRejected("bad-step", reason, unique_request_ids(step.rows))
            texts.append(_Text(tokens[: row.num_tokens], task))
            tokens = tokens[row.num_tokens :]
        return texts

    def _encode(self, texts: Sequence[_Text]) -> Floats:
        """The embeddings or scores, float32 ``(texts, size)``."""
        results: dict[int, Floats] = {}
        for batch in group_by_length([len(text.tokens) for text in texts], self._batch_tokens):
            tokens, mask, types = self._pad_batch([texts[index] for index in batch])
            for index, output in zip(batch, self._model.forward(tokens, mask, types), strict=True):
                results[index] = self._postprocess(output, texts[index])
        return np.stack([results[index] for index in range(len(texts))]).astype("<f4")

    def _pad_batch(self, texts: Sequence[_Text]) -> tuple[Integers, Integers, Integers]:
        """Build the token ids, attention mask and segment ids. The first text is the longest."""
        longest = len(texts[0].tokens)
        tokens = np.full((len(texts), longest), self._pad_token_id, np.int64)
        mask = np.zeros_like(tokens)
        types = np.zeros_like(tokens)
        for row, text in enumerate(texts):
            length = len(text.tokens)
            tokens[row, :length] = text.tokens
            mask[row, :length] = 1
            if text.task.second_segment_start and self._has_segment_ids:
                types[row, text.task.second_segment_start : length] = 1
        return tokens, mask, types

    def _postprocess(self, output: Floats, text: _Text) -> Floats:
        """Turn a text's model output into its embedding or score, float32 ``(size,)``."""
        if self._embedding.encoder == "rerank":
            name = "Identity" if text.task.raw_score else self._embedding.activation
            return _ACTIVATIONS[name](output)
        pooler = Pooler(self._embedding.pooling)
        pooler.add(output[: len(text.tokens)], 0)
        vector = np.frombuffer(pooler.vector(), np.float32)
        for layer, (weight, bias) in zip(self._embedding.dense, self._dense, strict=True):
            vector = _ACTIVATIONS[layer.activation_function](weight @ vector + bias)
        return vector

    def probe(self) -> StepOutput:
        """Run the health probe. Returns a row for each of `PROBE_TOKENS`, like hidden states."""
        task = EncoderPass(raw_score=True)
        try:
            vectors = self._encode([_Text((token, *PROBE_TOKENS), task) for token in PROBE_TOKENS])
        except Exception as error:
            raise StepRejected(
                classify_step_error(error), f"{type(error).__name__}: {error}"
            ) from error
        if not np.isfinite(vectors).all():
            raise StepRejected("not-finite", "the results are not finite")
        return Tensor("f32", vectors.shape), vectors.tobytes()

    def resize(self, _kv_bytes: int, _attention_bytes: int = 0) -> CacheSize:
        capabilities = self.info.capabilities
        return CacheSize(capabilities.kv_tokens, step_tokens=capabilities.step_tokens)

    def memory(self) -> MemoryReport:
        return MemoryReport(requests=0)

    @property
    def offload_files(self) -> SlotFiles | None:
        return None

    def skip_to(self, layer: int) -> None:
        if layer:
            raise ExecutorError("an encoder cannot skip layers")
