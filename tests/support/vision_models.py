"""Makes tiny random models that see, laid out like their makers' repositories, and says what
transformers alone makes of a prompt with images.

    python -m tests.support.vision_models FAMILY DIRECTORY [--dtype bfloat16]

The tokenizers have single bytes and the family's special tokens. `vision_templates/` has the
makers' chat templates, as collected by TRL (Apache-2.0).
"""

import argparse
import hashlib
import importlib
import io
import json
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
from PIL import Image

from pxd.models.image_inputs import ImageArray, ImageInputs
from pxd.wire import ImageSpan
from tests.support.tiny_configs import FULL, LINEAR, LINEAR_ATTENTION, QWEN_EXPERTS, SLIDING, Config

VOCABULARY = 320
TEMPLATES = Path(__file__).with_name("vision_templates")


@dataclass(frozen=True)
class VisionFamily:
    """The files of a model. In `config`, a special token stands for its id."""

    config: Config
    template: str
    special: tuple[str, ...]
    named_tokens: Config  # in tokenizer_config.json
    image_processor: Config  # preprocessor_config.json
    processor: Config = field(default_factory=dict)  # processor_config.json


_TEXT: Config = {
    "vocab_size": VOCABULARY,
    "hidden_size": 64,
    "intermediate_size": 96,
    "num_hidden_layers": 6,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "head_dim": 16,
    "max_position_embeddings": 4096,
}
_VIT: Config = {
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "patch_size": 8,
    "image_size": 32,
}
_HALVES: Config = {"image_mean": [0.5] * 3, "image_std": [0.5] * 3}


def _smolvlm(kind: str, name: str) -> VisionFamily:
    tiles = (f"<row_{row}_col_{column}>" for row in range(1, 7) for column in range(1, 7))
    named = {
        "bos_token": "<|im_start|>",
        "eos_token": "<end_of_utterance>",
        "pad_token": "<|im_end|>",
    }
    return VisionFamily(
        {
            "model_type": kind,
            "text_config": {**_TEXT, "model_type": "llama", "pad_token_id": "<|im_end|>"},
            "vision_config": _VIT,
            "scale_factor": 2,
            "image_token_id": "<image>",
            "pad_token_id": "<|im_end|>",
            "tie_word_embeddings": False,
        },
        kind,
        ("<global-img>", *tiles, "<fake_token_around_image>", "<image>"),
        named,
        {
            **_HALVES,
            "image_processor_type": f"{name}ImageProcessor",
            "processor_class": f"{name}Processor",
            "max_image_size": {"longest_edge": 32},
            "size": {"longest_edge": 64},
        },
        {"image_seq_len": 4},
    )


_QWEN_PROCESSORS = {"qwen2_vl": "Qwen2VLProcessor", "qwen2_5_vl": "Qwen2_5_VLProcessor"}
_QWEN_VIT: Config = {
    "depth": 2,
    "hidden_size": 32,
    "intermediate_size": 64,
    "num_heads": 2,
    "out_hidden_size": 64,
    "patch_size": 4,
}
_QWEN3_VIT: Config = _QWEN_VIT | {"num_position_embeddings": 16}
_DEEPSTACK: Config = _QWEN3_VIT | {"depth": 3, "deepstack_visual_indexes": [0, 1, 2]}
# A small base, so that every frequency turns noticeably within a short prompt.
_ROPE: Config = {"rope_type": "default", "rope_theta": 100.0}
_MROPE: Config = {"rope_parameters": _ROPE | {"mrope_section": [2, 3, 3]}}
_INTERLEAVED: Config = _ROPE | {"mrope_section": [4, 2, 2], "mrope_interleaved": True}
_QWEN3_5: Config = {
    **LINEAR_ATTENTION,
    "head_dim": 32,
    "full_attention_interval": 2,
    "layer_types": [LINEAR, FULL] * 3,
    "rope_parameters": _INTERLEAVED | {"mrope_section": [3, 3, 2], "partial_rotary_factor": 0.5},
}
_QWEN3_EXPERTS = {key: value for key, value in QWEN_EXPERTS.items() if "shared" not in key}
_QWEN3_EXPERTS["moe_intermediate_size"] = 96  # Only unequal sides show how a file turns experts.


def _qwen(kind: str, template: str, text: Config, vision: Config) -> VisionFamily:
    ids = {
        "image_token_id": "<|image_pad|>",
        "video_token_id": "<|video_pad|>",
        "vision_start_token_id": "<|vision_start|>",
        "vision_end_token_id": "<|vision_end|>",
    }
    old = kind in _QWEN_PROCESSORS
    return VisionFamily(
        {
            "model_type": kind,
            "text_config": _TEXT | text | {"bos_token_id": "<|endoftext|>"},
            "vision_config": vision,
            "tie_word_embeddings": False,
            **ids,
        },
        template,
        ("<|im_start|>", *ids.values(), "<tool_call>", "</tool_call>", "<think>", "</think>"),
        {"eos_token": "<|im_end|>", "pad_token": "<|endoftext|>"},
        {
            **_HALVES,
            "image_processor_type": "Qwen2VLImageProcessor" + ("" if old else "Fast"),
            "processor_class": _QWEN_PROCESSORS.get(kind, "Qwen3VLProcessor"),
            "patch_size": 4,
            "temporal_patch_size": 2,
            "merge_size": 2,
            **(
                {"min_pixels": 256, "max_pixels": 4096}
                if old
                else {"size": {"shortest_edge": 256, "longest_edge": 4096}}
            ),
        },
    )


_GEMMA_TOKENS = {"bos_token": "<bos>", "pad_token": "<pad>"}
_GEMMA_TEXT = _TEXT | {"sliding_window": 8, "pad_token_id": "<pad>", "bos_token_id": "<bos>"}


def _gemma4(text: Config, vision: Config) -> VisionFamily:
    ids = {"image": "<|image|>", "boi": "<|image>", "eoi": "<image|>"}
    ids |= {"audio": "<|audio|>", "boa": "<|audio>", "eoa": "<audio|>"}
    pairs = ("turn", "channel", "tool", "tool_call", "tool_response")
    special = [token for name in pairs for token in (f"<|{name}>", f"<{name}|>")]
    text = _GEMMA_TEXT | {"layer_types": [SLIDING, FULL] * 3, "global_head_dim": 32} | text
    sizes = {"patch_size": 4, "pooling_kernel_size": 2}
    vision = _VIT | sizes | {"num_key_value_heads": 2, "head_dim": 16} | vision
    return VisionFamily(
        {
            "model_type": "gemma4",
            "text_config": text | {"final_logit_softcapping": 30.0},
            "vision_config": vision | {"position_embedding_size": 160},
            "audio_config": None,
            "video_token_id": "<|video|>",
            **{f"{name}_token_id": token for name, token in ids.items()},
        },
        "gemma4",
        (*special, '<|"|>', "<|think|>", "<|video|>"),
        _GEMMA_TOKENS | {"eos_token": "<turn|>"} | {f"{k}_token": v for k, v in ids.items()},
        {
            **sizes,
            "image_processor_type": "Gemma4ImageProcessor",
            "processor_class": "Gemma4Processor",
            "max_soft_tokens": 70,
        },
        {"image_seq_length": 70},
    )


_LARGE_GEMMA4: Config = {
    "use_bidirectional_attention": "vision",
    "hidden_size_per_layer_input": 0,
    "num_kv_shared_layers": 0,
    "attention_k_eq_v": True,
    "num_global_key_value_heads": 1,
}
_MISTRAL_TOKENS = ("INST", "SYSTEM_PROMPT", "AVAILABLE_TOOLS", "TOOL_RESULTS", "THINK")

FAMILIES: dict[str, VisionFamily] = {
    "idefics3": _smolvlm("idefics3", "Idefics3"),
    "smolvlm": _smolvlm("smolvlm", "SmolVLM"),
    "qwen2_vl": _qwen(
        "qwen2_vl",
        "qwen2_5_vl",
        _MROPE,
        {"depth": 2, "embed_dim": 32, "hidden_size": 64, "num_heads": 2, "patch_size": 4},
    ),
    "qwen2_5_vl": _qwen(
        "qwen2_5_vl",
        "qwen2_5_vl",
        _MROPE,
        _QWEN_VIT | {"window_size": 16, "fullatt_block_indexes": [1]},
    ),
    "qwen3_vl": _qwen("qwen3_vl", "qwen3_vl", {"rope_parameters": _INTERLEAVED}, _DEEPSTACK),
    "qwen3_vl_moe": _qwen(
        "qwen3_vl_moe", "qwen3_vl", _QWEN3_EXPERTS | {"rope_parameters": _INTERLEAVED}, _DEEPSTACK
    ),
    "qwen3_5": _qwen("qwen3_5", "qwen3_6", _QWEN3_5, _QWEN3_VIT),
    "qwen3_5_moe": _qwen("qwen3_5_moe", "qwen3_6", _QWEN3_5 | QWEN_EXPERTS, _QWEN3_VIT),
    "gemma3": VisionFamily(
        {
            "model_type": "gemma3",
            "text_config": _GEMMA_TEXT
            | {"model_type": "gemma3_text", "query_pre_attn_scalar": 16}
            | {"sliding_window_pattern": 2},
            "vision_config": _VIT | {"image_size": 64, "vision_use_head": False},
            "mm_tokens_per_image": 16,
            "image_token_index": "<image_soft_token>",
            "boi_token_index": "<start_of_image>",
            "eoi_token_index": "<end_of_image>",
        },
        "gemma3",
        ("<start_of_turn>",),
        {
            **_GEMMA_TOKENS,
            "eos_token": "<end_of_turn>",
            "boi_token": "<start_of_image>",
            "eoi_token": "<end_of_image>",
            "image_token": "<image_soft_token>",
        },
        {
            **_HALVES,
            "image_processor_type": "Gemma3ImageProcessor",
            "processor_class": "Gemma3Processor",
            "size": {"height": 64, "width": 64},
        },
        {"image_seq_length": 16},
    ),
    "gemma4": _gemma4(_LARGE_GEMMA4, {"standardize": True}),  # as 31B
    "gemma4_moe": _gemma4(  # as 26B-A4B
        _LARGE_GEMMA4
        | {"enable_moe_block": True, "num_experts": 4, "top_k_experts": 2}
        | {"moe_intermediate_size": 32},
        {"standardize": True},
    ),
    "gemma4_per_layer": _gemma4(  # as E2B and E4B
        {"hidden_size_per_layer_input": 16, "vocab_size_per_layer_input": VOCABULARY}
        | {"num_kv_shared_layers": 2, "layer_types": [SLIDING] * 2 + [SLIDING, FULL] * 2}
        | {"use_double_wide_mlp": False},
        {"use_clipped_linears": True},
    ),
    "mistral3": VisionFamily(
        {
            "model_type": "mistral3",
            "text_config": _TEXT | {"model_type": "mistral", "sliding_window": None},
            "vision_config": _VIT | {"model_type": "pixtral", "patch_size": 4, "image_size": 64},
            "spatial_merge_size": 2,
            "image_token_index": "[IMG]",
            "tie_word_embeddings": False,
        },
        "mistral3",
        (
            *(f"[{end}{name}]" for name in _MISTRAL_TOKENS for end in ("", "/")),
            *("[MODEL_SETTINGS]", "[/MODEL_SETTINGS]", "[TOOL_CALLS]", "[ARGS]"),
            *("[IMG]", "[IMG_BREAK]", "[IMG_END]"),
        ),
        {"bos_token": "<s>", "eos_token": "</s>", "pad_token": "<pad>"},
        {
            **_HALVES,
            "image_processor_type": "PixtralImageProcessorFast",
            "processor_class": "PixtralProcessor",
            "patch_size": 4,
            "size": {"longest_edge": 64},
        },
        {"patch_size": 4, "spatial_merge_size": 2},
    ),
}


def make_vision_model(
    family: str, directory: Path, *, dtype: str = "float32", seed: int = 0, **text_changes: Any
) -> Path:
    """Make a model of one of `FAMILIES` in this process, and return `directory`."""
    import torch
    from safetensors.torch import load_file, save_file
    from transformers import AutoConfig, AutoModelForImageTextToText
    from transformers.utils.logging import disable_progress_bar

    disable_progress_bar()
    files = FAMILIES[family]
    directory.mkdir(parents=True, exist_ok=True)
    ids = _save_tokenizer(files, directory)
    text = files.config["text_config"] | {"eos_token_id": files.named_tokens["eos_token"]}
    settings = _with_ids(files.config | {"text_config": text | text_changes}, ids)
    torch.manual_seed(seed)
    config = AutoConfig.for_model(**json.loads(json.dumps(settings)))
    model = AutoModelForImageTextToText.from_config(config, dtype=torch.float32)
    with torch.no_grad():
        # The output must depend on every weight, and some projectors begin as zeros.
        for parameter in model.parameters():
            parameter.add_(0.1 * torch.randn_like(parameter))
        for name, buffer in model.named_buffers():
            if name.endswith(("std_scale", "std_bias")):
                buffer.uniform_(0.5, 1.5)
            elif name.endswith(("put_min", "put_max")):
                buffer.fill_(2.0 if name.endswith("max") else -2.0)
    model.to(getattr(torch, dtype)).save_pretrained(directory)
    weights = load_file(file := directory / "model.safetensors")
    save_file(dict(_as_released(family, *item) for item in weights.items()), file, {"format": "pt"})
    saved = json.loads((directory / "config.json").read_text())
    # The makers' files keep settings that transformers now stores in other forms.
    saved["text_config"] |= settings["text_config"]
    if "global_head_dim" in text:
        del saved["text_config"]["per_layer_config"]
    if family in _QWEN_PROCESSORS:  # from before `text_config`
        saved = saved.pop("text_config") | saved
        rope = saved.pop("rope_parameters")
        saved["rope_theta"] = rope.pop("rope_theta")
        kind = rope.pop("rope_type")
        saved["rope_scaling"] = rope | {"type": "mrope" if kind == "default" else kind}
    return _save_settings(files, saved, directory)


def make_processor_files(family: str, directory: Path) -> Path:
    """Like `make_vision_model`, but much faster, since there are no weights."""
    files = FAMILIES[family]
    directory.mkdir(parents=True, exist_ok=True)
    config = _with_ids(files.config, _save_tokenizer(files, directory))
    return _save_settings(files, config, directory)


def _save_settings(files: VisionFamily, config: Config, directory: Path) -> Path:
    named = {"processor_class": files.image_processor["processor_class"]}
    written = {"config": config, "preprocessor_config": files.image_processor}
    written |= {"processor_config": files.processor | named} if files.processor else {}
    for name, content in written.items():
        (directory / f"{name}.json").write_text(json.dumps(content, indent=1))
    return directory


def _as_released(family: str, name: str, tensor: Any) -> tuple[str, Any]:
    """A tensor as in the makers' files, where `save_pretrained` now stores it otherwise."""
    if family == "gemma3":
        name = name.replace("vision_tower.", "vision_tower.vision_model.")
    if family == "qwen3_vl_moe" and ".experts." in name:
        tensor = tensor.mT
    return name, tensor.contiguous().clone()


def _with_ids(value: Any, ids: dict[str, int]) -> Any:
    if isinstance(value, dict):
        return {key: _with_ids(inner, ids) for key, inner in value.items()}
    return ids.get(value, value) if isinstance(value, str) else value


def _save_tokenizer(files: VisionFamily, directory: Path) -> dict[str, int]:
    """Returns the ids of the special tokens."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers

    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    tokenizer = Tokenizer(models.BPE({c: i for i, c in enumerate(alphabet)}, []))
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    tokenizer.decoder = decoders.ByteLevel()
    special = list(dict.fromkeys([*files.named_tokens.values(), *files.special]))
    tokenizer.add_special_tokens(special)
    tokenizer.save(str(directory / "tokenizer.json"))
    usual = ("bos_token", "eos_token", "pad_token")
    extra = {name: token for name, token in files.named_tokens.items() if name not in usual}
    config = files.named_tokens | {
        "tokenizer_class": "PreTrainedTokenizerFast",
        "processor_class": files.image_processor["processor_class"],
        "extra_special_tokens": extra,
    }
    (directory / "tokenizer_config.json").write_text(json.dumps(config, indent=1))
    template = (TEMPLATES / f"{files.template}.jinja").read_text()
    if files.template in ("idefics3", "smolvlm", "qwen2_5_vl", "qwen3_vl", "gemma3"):
        (directory / "chat_template.json").write_text(json.dumps({"chat_template": template}))
    else:
        (directory / "chat_template.jinja").write_text(template)
    return {token: tokenizer.token_to_id(token) for token in special}


def noise_png(width: int, height: int, seed: int = 0) -> bytes:
    """A PNG file of random pixels."""
    pixels = np.random.default_rng(seed).integers(0, 256, (height, width, 3), np.uint8)
    file = io.BytesIO()
    Image.fromarray(pixels).save(file, "PNG")
    return file.getvalue()


TWO_IMAGES: tuple[str | bytes, ...] = (
    "Look at ",
    noise_png(56, 32, seed=1),
    " and compare it with ",
    noise_png(24, 48, seed=2),
    ". What differs?",
)
"""The content of a user's message, with images of different sizes."""


@dataclass(frozen=True)
class VisionPrompt:
    """A prompt as transformers' processor makes it, and as pxd passes it on."""

    tokens: list[int]
    spans: tuple[ImageSpan, ...]
    inputs: dict[bytes, ImageInputs]  # by digest
    arguments: dict[str, Any]  # for the model's `forward`


def load_processor(directory: Path) -> Any:
    """transformers' processor of any model of `FAMILIES`' kinds. It lacks the parts for video and
    audio, which need packages that pxd does not install."""
    from transformers import AutoTokenizer, ProcessorMixin
    from transformers.models.auto.image_processing_auto import AutoImageProcessor
    from transformers.models.auto.processing_auto import PROCESSOR_MAPPING_NAMES

    kind = json.loads((directory / "config.json").read_text())["model_type"]
    name = PROCESSOR_MAPPING_NAMES[kind]
    package = next(key for key in PROCESSOR_MAPPING_NAMES if _same(f"{key}Processor", name))
    prefix = f"transformers.models.{package}"
    if package == "pixtral":  # It imports one function, which the twin without torchvision has too.
        twin = importlib.import_module(f"{prefix}.image_processing_pil_pixtral")
        sys.modules.setdefault(f"{prefix}.image_processing_pixtral", twin)
    module = importlib.import_module(f"{prefix}.processing_{package}")
    sys.modules.pop(f"{prefix}.image_processing_pixtral", None)
    made = getattr(module, name)
    parts = {
        "tokenizer": AutoTokenizer.from_pretrained(directory),
        "image_processor": AutoImageProcessor.from_pretrained(directory, backend="pil"),
    }
    settings, _ = made.get_processor_dict(directory)
    settings |= dict.fromkeys(made.get_attributes()) | parts
    with (
        mock.patch.object(ProcessorMixin, "check_argument_for_proper_class"),
        mock.patch.object(module, "num2words", str, create=True),
    ):
        return made(**{key: value for key, value in settings.items() if key != "processor_class"})


def _same(one: str, other: str) -> bool:
    return one.replace("_", "").lower() == other.replace("_", "").lower()


def reference_prompt(directory: Path, content: Sequence[str | bytes] = TWO_IMAGES) -> VisionPrompt:
    """The prompt for a user's message of texts and image files, by transformers alone."""
    from transformers import AutoConfig

    processor, config = load_processor(directory), AutoConfig.from_pretrained(directory)
    files = [part for part in content if isinstance(part, bytes)]
    images = [Image.open(io.BytesIO(file)).convert("RGB") for file in files]
    parts = [
        {"type": "text", "text": part} if isinstance(part, str) else {"type": "image"}
        for part in content
    ]
    text = processor.tokenizer.apply_chat_template(
        [{"role": "user", "content": parts}],
        chat_template=processor.chat_template,
        add_generation_prompt=True,
        tokenize=False,
    )
    options = {"add_special_tokens": False, "return_tensors": "pt"}
    arguments = dict(processor(text=[text], images=[images] if images else None, **options))
    tokens = arguments["input_ids"][0].tolist()
    placeholders = [i for i, token in enumerate(tokens) if token == config.image_token_id]
    text_config = config.get_text_config()
    bidirectional = (
        config.model_type == "gemma3"
        or getattr(text_config, "use_bidirectional_attention", None) == "vision"
    )
    spans, inputs = [], {}
    for file, image in zip(files, images, strict=True):
        alone = dict(processor(text=[processor.image_token], images=[[image]], **options))
        count = int((alone["input_ids"] == config.image_token_id).sum())
        start, end = placeholders[0], placeholders[count - 1] + 1
        del placeholders[:count]
        rows = columns = 0
        if "image_grid_thw" in alone:
            _, rows, columns = (
                alone["image_grid_thw"][0] // processor.image_processor.merge_size
            ).tolist()
        digest = hashlib.sha256(file).digest()
        spans.append(ImageSpan(start, end - start, digest, rows, columns, bidirectional))
        of_text = ("input_ids", "attention_mask", "token_type_ids", "mm_token_type_ids")
        arrays = {k: ImageArray.of(np.asarray(v)) for k, v in alone.items() if k not in of_text}
        inputs[digest] = ImageInputs(tuple(tokens[start:end]), arrays)
    return VisionPrompt(tokens, tuple(spans), inputs, arguments)


def load_reference(directory: Path, dtype: str = "float32", **options: Any) -> Any:
    """transformers' whole model."""
    import torch
    from transformers import AutoModelForImageTextToText

    return AutoModelForImageTextToText.from_pretrained(
        directory, dtype=getattr(torch, dtype), **options
    )


def reference_logits(model: Any, prompt: VisionPrompt, answer: Sequence[int] = ()) -> np.ndarray:
    """float32 ``(prompt + answer tokens, vocab)``, from one pass of `load_reference`'s model
    without a cache. The `answer` must have no placeholder."""
    import torch
    import torch.nn.functional as F

    arguments = dict(prompt.arguments, input_ids=torch.tensor([[*prompt.tokens, *answer]]))
    for name, value in {"attention_mask": 1, "token_type_ids": 0, "mm_token_type_ids": 0}.items():
        if name in arguments:
            arguments[name] = F.pad(arguments[name], (0, len(answer)), value=value)
    if "pixel_values" in arguments:
        arguments["pixel_values"] = arguments["pixel_values"].to(model.dtype)
    model.base_model.rope_deltas = None  # Qwen keeps them from the last prompt.
    with torch.inference_mode():
        logits: np.ndarray = model(**arguments, use_cache=False).logits[0].float().numpy()
    return logits


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Make a tiny random model that sees.")
    parser.add_argument("family", choices=FAMILIES)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--dtype", default="float32")
    given = parser.parse_args()
    make_vision_model(given.family, given.directory, dtype=given.dtype)
