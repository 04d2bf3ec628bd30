"""Proves from a model's header that a stage computes the same bits as its layers in the whole file.

llama.cpp builds the graphs of both, without weights. Given the same hidden states, the stage must
produce its output by the same operations on the same weights, and make the same accesses to its
caches. For one short batch, its masks and other inputs must have the same content, too.

So no architecture needs to be known here. `scripts/check architectures llama.cpp` tests the proof.
It also tests what no graph shows: that a stage's state survives being saved and restored.

Terms:
- stage: a range of layers, loaded as a model of its own.
- cut: the index of a layer at which a stage other than the first begins.
- digest: a hash of a tensor's operation and all that feeds it. Equal digests mean equal values.
- ports: the tensors at which a stage's hidden states are written and read.
- lookup: the graph's node that turns token ids into embeddings.
"""

import logging
import math
from collections.abc import Callable, Collection, Sequence
from functools import cached_property, partial
from operator import indexOf
from statistics import mode
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from pxd.executors.llama_cpp.dry_run import NO_LAYER, NUM_TOKENS, DryRun
from pxd.executors.llama_cpp.forked import JobFailed, LibraryFailed, run_all_forked, run_forked
from pxd.executors.llama_cpp.graph import TOKEN_IDS, tensor_at
from pxd.executors.llama_cpp.indexer_positions import find_restore_problem
from pxd.executors.llama_cpp.library import ggml, graph_reserve, llama
from pxd.executors.llama_cpp.model import force_long_rope, strip_tokenizer
from pxd.executors.llama_cpp.stage_header import count_layers, stage_header
from pxd.executors.llama_cpp.stage_ports import (
    InputPort,
    OutputPort,
    StagePorts,
    follow_sources,
    iter_hidden_state_nodes,
)
from pxd.executors.protocol import StageRejected
from pxd.models.formats.gguf import GgufHeader

log = logging.getLogger(__name__)

NEVER_SPLIT = {"graniteswitch": "special tokens choose the adapters of all its layers"}
"""Architectures that could pass the proof and still differ, with the reason."""

_PLACEHOLDER_DIGEST = 0
_PLACEHOLDER_TOKENS = np.zeros(NUM_TOKENS, np.int32)


class Splits(NamedTuple):
    """Where a model may be cut."""

    cuts: tuple[int, ...] = ()  # the layers with which a later stage may begin
    width: int = 0  # the most values of a token that cross a cut
    reads_tokens: bool = False  # see `StagePorts`
    why_whole: str = ""  # if there are no cuts


class _Boundary(NamedTuple):
    """The one tensor through which everything enters a layer."""

    digest: int
    width: int  # values per token


class _WholeModelTrace(NamedTuple):
    """The digests of the whole file's graph."""

    boundaries: dict[int, _Boundary]  # by layer; 0 has the embeddings, and the end has the logits
    cache_accesses: list[set[int]]  # of each layer
    entry_node_index: int  # of the first layer's input, in `iter_hidden_state_nodes`
    inputs: set[int]  # digests of the content of masks, positions and so on
    window: int  # the sliding window in tokens, or 0


class SplitProver:
    """Proves stages of one model. Raises `ModelError` if its number of layers is invalid."""

    def __init__(self, header: GgufHeader) -> None:
        self._header = force_long_rope(strip_tokenizer(header))
        self._num_layers = count_layers(header)

    @cached_property
    def _reference(self) -> _WholeModelTrace:
        reason = NEVER_SPLIT.get(self._header.architecture) or find_restore_problem(self._header)
        if reason:
            raise JobFailed(reason)
        return run_forked(partial(_trace_whole_model, self._header), _WholeModelTrace)

    def find_splits(self, can_be_stage: Callable[[int, int], bool] = lambda *_: True) -> Splits:
        """Return the cuts at which the model can be split.

        For each, three stages pass the proof: [cut, end), [0, cut), and the shortest from an
        earlier cut that `can_be_stage(start, end)` allows. Longer stages between these cuts are
        likely to pass, but need their own proof.
        """
        try:
            boundaries = self._reference.boundaries
        except JobFailed as error:
            return Splits(why_whole=str(error))
        candidates = sorted(boundaries.keys() - {0, self._num_layers})
        if not candidates:
            return Splits(why_whole="more than the hidden state crosses every layer")
        last_stages, last_errors = self._prove_all(
            [range(cut, self._num_layers) for cut in candidates]
        )
        first_stages, first_errors = self._prove_all([range(stage.start) for stage in last_stages])
        if not first_stages:
            errors = first_errors or last_errors
            return Splits(why_whole=_summarize_failures(errors.values()))
        cuts: list[int] = []
        for cut in sorted(layers.stop for layers in first_stages):
            starts = [start for start in cuts if can_be_stage(start, cut)]
            _, errors = self._prove_all([range(start, cut) for start in starts[-1:]])
            if not errors:
                cuts.append(cut)
        width = max(boundaries[cut].width for cut in cuts)
        return Splits(
            tuple(cuts), width, any(ports.reads_tokens for ports in first_stages.values())
        )

    def prove_stage(self, start: int, end: int, *, grids: bool = False) -> StagePorts:
        """Prove the stage of layers [start, end), and return its ports.

        Args:
            grids: The stage must take embeddings, as only those can have an image's positions.

        Raises:
            StageRejected: The stage would not be exact.
        """
        layers = range(start, end)
        try:
            proven, errors = self._prove_all([layers])
        except JobFailed as error:
            raise StageRejected(f"the model cannot be split: {error}") from error
        if errors:
            raise StageRejected(f"the model cannot be split at these layers: {errors[layers]}")
        ports = proven[layers]
        # A port at the embedding lookup can give way to llama.cpp's own input for embeddings.
        enters_at_lookup = ports.input is not None and ports.input.node_index == 0
        if grids:
            # llama.cpp undoes a Hadamard rotation only for its own lookup.
            if not enters_at_lookup or "prism.hadamard.version" in self._header.metadata:
                raise StageRejected("these layers cannot take the positions of an image")
            return ports._replace(input=None)
        # With a port, llama.cpp would allocate three more buffers for the last stage's logits.
        if end == self._num_layers and enters_at_lookup and self._takes_embeddings(start):
            return ports._replace(input=None)
        return ports

    def _prove_all(
        self, stages: Sequence[range]
    ) -> tuple[dict[range, StagePorts], dict[range, JobFailed]]:
        """Return the ports of the stages that are proven, and why the others are not."""
        reference = self._reference

        def check(layers: range, reads_tokens: bool) -> StagePorts:
            stage = stage_header(self._header, layers.start, layers.stop, reads_tokens=reads_tokens)
            return _check_stage(reference, stage, layers, reads_tokens)

        proven: dict[range, StagePorts] = {}
        errors: dict[range, JobFailed] = {}
        # Try without the vocabulary first, which takes less memory.
        for reads_tokens in (False, True):
            jobs = [partial(check, layers, reads_tokens) for layers in stages]
            for layers, result in zip(stages, run_all_forked(jobs, StagePorts), strict=True):
                if isinstance(result, JobFailed):
                    errors.setdefault(layers, result)
                else:
                    proven[layers] = result
                    errors.pop(layers, None)
            # Only a first stage can have the token ids.
            stages = [layers for layers in errors if layers.start == 0]
        return proven, errors

    def _takes_embeddings(self, start: int) -> bool:
        stage = stage_header(self._header, start, self._num_layers)
        try:
            return run_forked(partial(_treats_embeddings_as_tokens, stage), bool)
        except JobFailed:
            return False


def _summarize_failures(failures: Collection[JobFailed]) -> str:
    """Return the most common reason why stages failed the proof, worded for the user."""
    reason = mode(str(failure) for failure in failures)
    library_reasons = {str(failure) for failure in failures if isinstance(failure, LibraryFailed)}
    if reason in library_reasons:
        # llama.cpp's own message would suggest that the file is damaged.
        log.info("no stage of the model loads: %s", reason)
        return "llama.cpp cannot run only some of its layers"
    return reason


def _trace_whole_model(header: GgufHeader) -> _WholeModelTrace:
    """Digest the whole model's graph. Runs in a forked process; raises `JobFailed`."""
    run = DryRun(header)
    num_layers = count_layers(header)
    lookup = next(iter_hidden_state_nodes(run.graph), None)
    if lookup is None:
        raise JobFailed("its input is more than a lookup of embeddings")
    digests = run.compute_digests({})
    layer_inputs = run.find_layer_inputs()
    entry_node_index = indexOf(iter_hidden_state_nodes(run.graph), layer_inputs.get(0, lookup))
    if run.model.input_size > run.model.hidden_size:
        entry_node_index = 0  # Later stages lack DeepStack's padding.
    # At both ends, override what was found: a model begins at the lookup, and ends at the logits.
    tensors = {**layer_inputs, 0: lookup, num_layers: run.graph.logits}
    boundaries = {
        layer: _Boundary(digests[address], width)
        for layer, address in tensors.items()
        if layer <= num_layers and (width := _values_per_token(address))
    }
    cache_accesses: list[set[int]] = [set() for _ in range(num_layers)]
    for address, layer in run.iter_cache_accesses():
        if not NO_LAYER < layer < num_layers:
            raise JobFailed("it has a cache that belongs to no single layer")
        cache_accesses[layer].add(digests[address])
    inputs = run.fill_inputs(_make_test_tokens(run))
    return _WholeModelTrace(boundaries, cache_accesses, entry_node_index, inputs, run.model.window)


def _check_stage(
    whole: _WholeModelTrace, stage: GgufHeader, layers: range, reads_tokens: bool
) -> StagePorts:
    """Return the ports of a stage. Raises `JobFailed` if it differs from its part of `whole`."""
    if not {layers.start, layers.stop} <= whole.boundaries.keys():
        raise JobFailed("more than the hidden state crosses this cut")
    incoming = whole.boundaries[layers.start]
    outgoing = whole.boundaries[layers.stop]
    run = DryRun(stage, layers.start)

    # Assume that the stage gets the right hidden states, and meaningless token ids.
    overrides = {}
    input_port = None
    if not reads_tokens:
        # A first stage gets embeddings at the lookup, node 0. A later one enters after whatever
        # the model does to its embeddings, such as scaling them.
        input_port = InputPort(whole.entry_node_index if layers.start else 0, incoming.width)
        entry = input_port.find(run.graph)
        if _values_per_token(entry) != incoming.width or tensor_at(entry).view_src:
            raise JobFailed("its first layer takes another input than later ones")
        overrides = {entry: incoming.digest, run.find_tensor(TOKEN_IDS): _PLACEHOLDER_DIGEST}

    # Then some tensor must equal the whole model's at the stage's end. On the last stage, that must
    # be the logits themselves, whose path is empty.
    digests = run.compute_digests(overrides)
    path = run.find_path(lambda address: digests[address] == outgoing.digest)
    num_model_layers = len(whole.cache_accesses)
    is_last = layers.stop == num_model_layers
    if path is None or (is_last and path) or run.model.window != whole.window:
        raise JobFailed("a stage would compute its layers differently from the whole model")
    cache_accesses = {digests[address] for address, _ in run.iter_cache_accesses()}
    if cache_accesses != set().union(*whole.cache_accesses[layers.start : layers.stop]):
        raise JobFailed("its layers share their KV cache")

    inputs = run.fill_inputs(_make_test_tokens(run) if reads_tokens else _PLACEHOLDER_TOKENS)
    if not inputs <= whole.inputs:
        raise JobFailed("a stage would get other inputs than the whole model, or lack the tokens")
    if not is_last:
        # This aborts if the stage's last layer cannot drop the rows that are no outputs.
        graph_reserve(run.context.pointer, NUM_TOKENS, 1, 1)
    if reads_tokens:
        # Rebuild the graph with one sequence and one output; the port must still have all tokens.
        run.context.keep_all_rows()
        graph_reserve(run.context.pointer, NUM_TOKENS, 1, 1)
        if _values_per_token(follow_sources(run.graph, path)) != outgoing.width:
            raise JobFailed("llama.cpp would not return the hidden states of all tokens")
    output_port = None if is_last else OutputPort(path, outgoing.width)
    return StagePorts(input_port, output_port, reads_tokens)


def _treats_embeddings_as_tokens(stage: GgufHeader) -> bool:
    """Whether a batch of embeddings gets the graph of tokens. Some models take it for an image."""
    with_tokens = DryRun(stage)
    entry_name = tensor_at(next(iter_hidden_state_nodes(with_tokens.graph))).name
    token_inputs = with_tokens.fill_inputs(_PLACEHOLDER_TOKENS)
    with_embeddings = DryRun(stage)
    embeddings = np.zeros((NUM_TOKENS, with_embeddings.model.hidden_size), np.float32)
    if not token_inputs <= with_embeddings.fill_inputs(embeddings):
        return False

    def logits_digest(run: DryRun) -> int:
        digests = run.compute_digests({run.find_tensor(entry_name): _PLACEHOLDER_DIGEST})
        return digests[run.graph.logits]

    return logits_digest(with_tokens) == logits_digest(with_embeddings)


def _make_test_tokens(run: DryRun) -> NDArray[np.int32]:
    return np.linspace(0, run.model.vocab_size - 1, NUM_TOKENS).astype(np.int32)


def _values_per_token(address: int) -> int:
    """Return a tensor's values for each token; 0 unless it is float32, one token after another."""
    tensor = tensor_at(address)
    # ggml lists the innermost axis first, so the tokens must be the last.
    shape = [size for size in tensor.ne if size != 1]
    is_dense = tensor.type == llama.GGML_TYPE_F32 and ggml.ggml_is_contiguous(address)
    return math.prod(shape[:-1]) if is_dense and shape[-1:] == [NUM_TOKENS] else 0
