"""Turns a preprocessed image into embeddings, with transformers' code for the whole model.

The model has its vision encoder and projector, but no decoder layers. Its `forward` runs until it
calls the language model, whose arguments are the result. It shares nothing with a stage, so it can
run in another thread.

The token embedding is not loaded either: the few rows that an image's tokens need are read from the
file for each image.
"""

import re
from collections.abc import Collection
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
from torch import nn
from torch.overrides import TorchFunctionMode
from transformers import AutoModelForImageTextToText
from transformers.initialization import no_init_weights

from pxd.backends.torch.device import free_memory
from pxd.backends.torch.linear import linear, should_upcast
from pxd.backends.torch.repack import pop_quantization
from pxd.backends.torch.skeleton import read_whole_config
from pxd.backends.torch.stage_tensors import StageTensors
from pxd.executors.protocol import ModelRefused
from pxd.models.describe import ModelFiles
from pxd.models.image_inputs import ImageInputs
from pxd.models.vision import is_vision_tensor
from pxd.worker.batch_images import ImageEmbeddings
from pxd.worker.loading.config_errors import CONFIG_PARSE_ERRORS
from pxd.worker.loading.model_files import check_tensors, format_names
from pxd.worker.loading.stage_memory import LOW_MEMORY_ADVICE, check_weights_fit
from pxd.worker.loading.threads import ThreadCount, adaptive_threads

# The prefixes under which files and models have the vision encoder (the "tower").
_TOWER_PREFIX = re.compile(r"^(model\.)?(visual|vision_tower|vision_model)\.(vision_model\.)?")


class _ReachedDecoder(Exception):
    """Ends a forward pass; its argument is what the language model was called with."""


class TorchVisionEncoder:
    """The vision encoder of the model in `directory`. `encode` is an `EncodeImage`."""

    def __init__(self, directory: Path, model_files: ModelFiles, device: torch.device) -> None:
        """Load the encoder, dequantized to the dtype of the model's layers.

        Raises `ModelRefused` if the files do not match transformers' model, and `ExecutorError` for
        other failures.
        """
        config = _read_config(directory)
        # Layers [0, 1) are listed only to learn the dtype of the decoder layers; they are not read.
        tensors = StageTensors(
            directory, model_files, 0, 1, pop_quantization(config), lambda _: None, vision=True
        )
        self._device = device
        self._dtype = tensors.dtype
        self.model = _load_model(config, tensors, model_files, device)

        [self._token_embedding] = (
            tensor
            for name, tensor in tensors.by_name.items()
            if name.endswith("embed_tokens.weight") and not model_files.is_ignorable(name)
        )
        decoder = self.model.get_decoder()
        decoder.embed_tokens.register_forward_pre_hook(self._load_embedding_rows)
        decoder.register_forward_pre_hook(_stop_at_decoder, with_kwargs=True)
        if (tower := getattr(self.model.base_model, "vision_model", None)) is not None:
            tower.forward = partial(_encode_tiles_separately, tower.forward)
        self._threads = ThreadCount(torch.get_num_threads())
        self._stream = torch.cuda.Stream(device) if device.type == "cuda" else None
        if self._stream is not None:
            torch.cuda.synchronize(device)  # The weights came on another stream.

    def encode(self, inputs: ImageInputs) -> ImageEmbeddings:
        """Encode one image at a time. Raises what the model raises for inputs that do not fit."""
        decoder_kwargs: dict[str, Any] = {}
        with torch.inference_mode(), self._make_background_context():
            arrays = {name: self._upload(array.numpy()) for name, array in inputs.arrays.items()}
            tokens = torch.tensor([inputs.tokens], device=self._device)
            positions = torch.arange(len(inputs.tokens), device=self._device)[None]
            try:
                self.model(input_ids=tokens, position_ids=positions, use_cache=False, **arrays)
            except _ReachedDecoder as reached:
                [decoder_kwargs] = reached.args
            embedded = decoder_kwargs["inputs_embeds"][0].float().cpu()
            # Qwen3-VL has further embeddings to add to its first layers (DeepStack). They cover
            # only the image's patches, so the other tokens get zeros.
            deepstack = decoder_kwargs.get("deepstack_visual_embeds") or ()
            result = torch.cat([embedded[None], torch.zeros(len(deepstack), *embedded.shape)])
            for added, rows in zip(result[1:], deepstack, strict=True):
                added[decoder_kwargs["visual_pos_masks"][0].cpu()] = rows.float().cpu()
        return result.numpy()

    def _upload(self, array: Any) -> torch.Tensor:
        # Models cast pixels themselves, some only after they have scaled them.
        return torch.from_numpy(array.copy()).to(self._device)

    def _make_background_context(self) -> AbstractContextManager[Any]:
        """Return the context in which an image is encoded while the stage runs its steps."""
        return (
            _CpuEncodingMode(self._threads)
            if self._stream is None
            else torch.cuda.stream(self._stream)
        )

    def _load_embedding_rows(self, embedding: Any, args: tuple[torch.Tensor]) -> torch.Tensor:
        """Give the token embedding just the rows that it is asked for, from the file.

        This pre-hook replaces the module's weight, and returns the token ids renumbered to match.
        """
        tokens, rows = args[0].cpu().unique(return_inverse=True)
        embedding.weight = self._token_embedding[tokens].to(self._device, self._dtype)
        return rows.to(self._device)


def find_vision_refusal(directory: Path, model_files: ModelFiles) -> str:
    """Return why the vision encoder cannot be loaded, or an empty string.

    This looks only at the configuration and the tensor names.
    """
    try:
        model_names = _make_skeleton(_read_config(directory), torch.bfloat16).state_dict()
    except ModelRefused as refusal:
        return str(refusal)
    # Compare modules, since the parts of quantized weights have other names.
    stored = {
        _to_transformers_name(name, model_names)
        for name in model_files.shards
        if is_vision_tensor(name)
    }
    modules = {name.rpartition(".")[0] for name in stored}
    lacking = [name for name in model_names if name.rpartition(".")[0] not in modules]
    return f"this copy of it lacks {lacking[0]}" if lacking else ""


def _load_model(
    config: Any, tensors: StageTensors, model_files: ModelFiles, device: torch.device
) -> Any:
    """Load the vision encoder and projector. Raises `ModelRefused` if the tensors do not match."""
    skeleton = _make_skeleton(config, tensors.dtype)
    model_names = skeleton.state_dict().keys()
    weights = {
        _to_transformers_name(name, model_names): tensor
        for name, tensor in tensors.by_name.items()
        if is_vision_tensor(name)
    }
    if absent := [name for name in model_files.incomplete_tensors if is_vision_tensor(name)]:
        raise ModelRefused(f"this machine has not fetched {format_names(absent)}")
    needed_bytes = sum(weight.nbytes for weight in skeleton.parameters())
    check_weights_fit(needed_bytes, free_memory(device), LOW_MEMORY_ADVICE)
    model, loading_info = type(skeleton).from_pretrained(
        None,
        config=config,
        state_dict=weights,
        dtype=tensors.dtype,
        attn_implementation="sdpa",
        ignore_mismatched_sizes=True,
        output_loading_info=True,
    )
    misshapen = [name for name, *_ in loading_info["mismatched_keys"]]
    lacking = loading_info["missing_keys"]
    check_tensors("transformers", model_files, misshapen=misshapen, lacking=lacking, unused=())
    # Checked here, because `check_tensors` lets all unused vision tensors pass.
    if unused := [name for name in loading_info["unexpected_keys"] if "inv_freq" not in name]:
        raise ModelRefused(f"transformers' vision encoder does not use {format_names(unused)}")
    return model.requires_grad_(False).eval().to(device)


def _read_config(directory: Path) -> Any:
    """Read the whole model's configuration, with all that images do not need turned off."""
    config = read_whole_config(directory)
    text = config.get_text_config()
    config.tie_word_embeddings = text.tie_word_embeddings = False
    if config.model_type == "gemma4":  # The stage makes per-layer inputs.
        config.audio_config = None
        text.hidden_size_per_layer_input = 0
    return config


def _make_skeleton(config: Any, dtype: torch.dtype) -> Any:
    """Build the model on the meta device, with only the modules that images need."""
    base = AutoModelForImageTextToText._model_mapping[type(config)]

    def init(self: Any, config: Any) -> None:
        base.__init__(self, config)
        decoder = self.get_decoder()
        for name in dict(decoder.named_children()).keys() - {"embed_tokens"}:
            delattr(decoder, name)
        del self.lm_head, decoder.embed_tokens.weight
        # A plain tensor is no parameter, so the loader skips it. It is replaced for each image.
        decoder.embed_tokens.weight = torch.zeros(1, 1)
        decoder.embed_tokens.padding_idx = None

    encoder_class: Any = type(
        base.__name__, (base,), {"__init__": init, "__module__": base.__module__}
    )
    try:
        with torch.device("meta"), no_init_weights():
            return encoder_class._from_config(config, attn_implementation="sdpa", dtype=dtype)
    except (*CONFIG_PARSE_ERRORS, ImportError, RuntimeError) as error:
        raise ModelRefused(f"transformers cannot build its vision encoder: {error}") from error


def _to_transformers_name(stored: str, model_names: Collection[str]) -> str:
    """Give a stored tensor's name the prefix that the vision encoder has in `model_names`.

    For Qwen, "vision_tower.blocks.0.norm1.bias" becomes "model.visual.blocks.0.norm1.bias".
    """
    tower = next(match[0] for name in model_names if (match := _TOWER_PREFIX.match(name)))
    return "model." + _TOWER_PREFIX.sub(tower, stored).removeprefix("model.")


def _stop_at_decoder(_decoder: nn.Module, _args: Any, kwargs: dict[str, Any]) -> None:
    raise _ReachedDecoder(kwargs)


def _encode_tiles_separately(
    forward: Any, pixel_values: torch.Tensor, patch_attention_mask: torch.Tensor, **kwargs: Any
) -> Any:
    """Run SmolVLM's encoder on float ``(tiles, 3, height, width)`` with one tile's memory."""
    outputs = [
        forward(pixel_values=tile, patch_attention_mask=mask, **kwargs)
        for tile, mask in zip(pixel_values.split(1), patch_attention_mask.split(1), strict=True)
    ]
    outputs[0].last_hidden_state = torch.cat([output.last_hidden_state for output in outputs])
    return outputs[0]


class _CpuEncodingMode(TorchFunctionMode):
    """In the calling thread, multiplies in float32 where 16 bits are slow, and with as many
    threads as the steps leave room for."""

    def __init__(self, threads: ThreadCount) -> None:
        super().__init__()
        self._threads = threads

    def __torch_function__(
        self, function: Any, _types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        if function is F.linear:
            with adaptive_threads(self._threads, torch.set_num_threads):
                return linear(*args, **kwargs)
        products = F.scaled_dot_product_attention, F.conv2d, F.conv3d
        if function in products and should_upcast(args[0], args[0].numel()):
            upcast_kwargs = {name: _upcast(value) for name, value in kwargs.items()}
            return function(*map(_upcast, args), **upcast_kwargs).to(args[0].dtype)
        return function(*args, **kwargs)


def _upcast(value: Any) -> Any:
    return value.float() if isinstance(value, torch.Tensor) and value.is_floating_point() else value
