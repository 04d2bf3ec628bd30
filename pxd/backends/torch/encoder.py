"""Runs encoders with transformers' code, in float32.

An encoder is a BERT-like model for embeddings or reranking. It runs as a whole, without a KV cache.
"""

from inspect import signature
from pathlib import Path
from typing import Any

import torch
from transformers import AutoModel, AutoModelForSequenceClassification

from pxd.backends.torch.device import choose_device, free_memory, limit_memory
from pxd.backends.torch.skeleton import read_config
from pxd.executors.protocol import LoadSpec
from pxd.models.describe import ModelFiles
from pxd.models.encoders import read_encoder_task
from pxd.worker.encoder_engine import EncoderModel, Integers
from pxd.worker.loading.encoder_files import Floats, is_tensor_used, read_weights
from pxd.worker.loading.model_files import check_tensors
from pxd.worker.loading.stage_memory import LOW_MEMORY_ADVICE, check_weights_fit


class TorchEncoder:
    """Implements `EncoderModel` for an embedding model or a reranker."""

    def __init__(self, model: Any, *, reranks: bool) -> None:
        self._model = model
        self._is_reranker = reranks
        self._takes_token_types = "token_type_ids" in signature(model.forward).parameters

    @torch.inference_mode()
    def forward(self, tokens: Integers, mask: Integers, types: Integers) -> Floats:
        """Return a reranker's logits, or else the last hidden states. Inputs are ``(texts, n)``."""
        inputs = {"input_ids": tokens, "attention_mask": mask}
        if self._takes_token_types:
            inputs["token_type_ids"] = types
        device = self._model.device
        output = self._model(**{k: torch.from_numpy(v).to(device) for k, v in inputs.items()})
        values: Floats = (
            (output.logits if self._is_reranker else output.last_hidden_state).cpu().numpy()
        )
        return values


def check_encoder(path: Path) -> None:
    """Check that transformers can read the configuration. Raises `ExecutorError`."""
    read_config(path)


def load_encoder(spec: LoadSpec, model_files: ModelFiles, size: int) -> EncoderModel:
    """Load an encoder that takes `size` bytes of memory. Implements `LoadEncoder`."""
    path = Path(spec.path)
    device = choose_device()
    limit_memory(device, spec.memory_limit)
    check_weights_fit(size, free_memory(device), LOW_MEMORY_ADVICE)
    config = read_config(path)
    reranks = read_encoder_task(path) == "rerank"
    config.update({"return_dict": True, "output_hidden_states": False, "output_attentions": False})
    auto_class = AutoModelForSequenceClassification if reranks else AutoModel
    weights = read_weights(path, model_files, reranks=reranks)
    model_class = auto_class._model_mapping[type(config)]
    model, loading_info = model_class.from_pretrained(
        None,  # no path: the weights come from `state_dict`
        config=config,
        state_dict={name: torch.from_numpy(values) for name, values in weights},
        dtype=torch.float32,
        # A configuration may name an attention kernel to be fetched from the hub.
        attn_implementation="sdpa" if model_class._supports_sdpa else "eager",
        ignore_mismatched_sizes=True,  # `check_tensors` refuses them below.
        output_loading_info=True,
    )
    check_tensors(
        "transformers",
        model_files,
        misshapen=[name for name, *_ in loading_info["mismatched_keys"]],
        lacking=[
            name for name in loading_info["missing_keys"] if is_tensor_used(name, reranks=reranks)
        ],
        unused=loading_info["unexpected_keys"],
    )
    if not reranks and hasattr(model, "pooler"):
        model.pooler = None  # Its weights are random, and its output is not used.
    return TorchEncoder(model.requires_grad_(False).eval().to(device), reranks=reranks)
