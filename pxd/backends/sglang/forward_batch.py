"""Makes SGLang's own `ForwardBatch` for a pass, without the requests of SGLang's scheduler.

A forward pass either decodes one token of each sequence, or extends (prefills) them. SGLang finds
KV through its table of requests, which is rewritten here for every pass.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
import torch

from pxd.backends.sglang.passes import SglangPass
from pxd.scheduler.blocks import BLOCK_TOKENS
from pxd.worker.batch_images import BatchImages


class PassTensors(NamedTuple):
    """The arrays of a `SglangPass` on the device, flat and int64."""

    token_indices: torch.Tensor
    positions: torch.Tensor
    slot_mapping: torch.Tensor
    query_lens: torch.Tensor
    seq_lens: torch.Tensor
    page_tables: torch.Tensor
    sample_indices: torch.Tensor
    logits_rows: torch.Tensor
    new_pages: torch.Tensor
    rope_positions: torch.Tensor
    image_tokens: torch.Tensor
    state_slots: torch.Tensor  # (seqs,), or empty without state

    @classmethod
    def upload(
        cls, model_pass: SglangPass, slots: Sequence[int], device: torch.device
    ) -> "PassTensors":
        """Upload a pass's arrays and state `slots` in one copy, as each copy waits for the GPU."""
        # Every field but the last, `state_slots`, is an array of the same name in `SglangPass`.
        arrays = [getattr(model_pass, name).ravel() for name in cls._fields[:-1]]
        arrays.append(np.array(slots, np.int64))
        joined = torch.from_numpy(np.concatenate(arrays)).to(device)
        views = joined.split([len(array) for array in arrays])
        # Kernels may expect the alignment of a separately allocated tensor.
        return cls(*(view.clone() for view in views))


def build_forward_batch(
    sglang_runner: Any,
    model_pass: SglangPass,
    tensors: PassTensors,
    input_ids: torch.Tensor,
    images: BatchImages | None,
) -> Any:
    """Build SGLang's batch for one pass, as its `ForwardBatch.init_new` would.

    `input_ids` are those of the pass, int64 ``(tokens,)``. `images` are those of the whole batch.
    """
    from sglang.srt.model_executor import forward_batch_info as info
    from sglang.srt.speculative.spec_info import SpeculativeAlgorithm

    num_seqs = len(model_pass.seq_lens)
    batch = info.ForwardBatch(
        forward_mode=info.ForwardMode.DECODE if model_pass.is_decode else info.ForwardMode.EXTEND,
        batch_size=num_seqs,
        input_ids=input_ids,
        positions=tensors.positions,
        req_pool_indices=_write_request_table(sglang_runner.req_to_token_pool, tensors),
        seq_lens=tensors.seq_lens,
        out_cache_loc=tensors.slot_mapping,
        seq_lens_sum=int(model_pass.seq_lens.sum()),
        seq_lens_cpu=torch.from_numpy(model_pass.seq_lens),
        orig_seq_lens=tensors.seq_lens.int(),
        spec_algorithm=SpeculativeAlgorithm.NONE,
        capture_hidden_mode=info.CaptureHiddenMode.NULL,
        rids=[str(row) for row in range(num_seqs)],
        lora_ids=[None] * num_seqs,
    )
    # The constructor leaves these two steps to its caller.
    sglang_runner.runner_ids.own_plan(batch).bind(batch, sglang_runner.runner_ids)
    batch._init_num_token_non_padded(device=input_ids.device, is_draft_worker=False)
    if len(tensors.rope_positions):
        # With images, each token has three positions: time, height and width.
        batch.mrope_positions = tensors.rope_positions.view(3, -1)
    elif getattr(sglang_runner.model, "is_mrope_enabled", False):
        # Text has the same position in time, height and width.
        batch.mrope_positions = tensors.positions.repeat(3, 1)
    if images is not None and images.embeddings is not None and len(model_pass.image_tokens):
        embeddings = torch.from_numpy(images.embeddings[0, model_pass.embedding_rows])
        batch.replace_embeds = embeddings.to(input_ids.device, sglang_runner.dtype)
        batch.replace_positions = tensors.image_tokens
    if not model_pass.is_decode:
        query_lens = tensors.query_lens.int()
        batch.req_pool_indices_cpu = torch.arange(1, num_seqs + 1)  # as in `_write_request_table`
        batch.extend_seq_lens = query_lens
        batch.extend_seq_lens_cpu = model_pass.query_lens.tolist()
        batch.extend_prefix_lens = batch.orig_seq_lens - query_lens
        batch.extend_prefix_lens_cpu = (model_pass.seq_lens - model_pass.query_lens).tolist()
        batch.extend_start_loc = query_lens.cumsum(0, dtype=torch.int32) - query_lens
        batch.extend_num_tokens = len(input_ids)
        batch.extend_logprob_start_lens_cpu = [0] * num_seqs
    return batch


def _write_request_table(pool: Any, tensors: PassTensors) -> torch.Tensor:
    """Tell SGLang's pool of requests where the KV and state of each sequence are. Returns their
    rows in it, int64 ``(seqs,)``; row 0 is for padding."""
    num_seqs = len(tensors.seq_lens)
    table = pool.req_to_token
    # SGLang's table has a KV slot for each token, so expand each page into its slots.
    offsets = torch.arange(BLOCK_TOKENS, device=table.device)
    slots = (tensors.page_tables.view(num_seqs, -1, 1) * BLOCK_TOKENS + offsets).flatten(1)
    # The context may end within a page.
    width = min(slots.shape[1], table.shape[1])
    table[1 : num_seqs + 1, :width] = slots[:, :width]
    if len(tensors.state_slots) and pool.holds_state_slots:
        pool.req_index_to_mamba_index_mapping[1 : num_seqs + 1] = tensors.state_slots
    return torch.arange(1, num_seqs + 1, device=table.device)
