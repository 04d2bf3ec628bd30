"""Writes tiny GGUF models with an mmproj file, one for each kind of projector that pxd runs."""

from pathlib import Path
from typing import Any, NamedTuple

from tests.backends.llama_cpp.tiny import WIDTH, Shapes, short_window, tiny_gguf, write_gguf

HIDDEN, PATCH = 32, 4


class Seeing(NamedTuple):
    family: str
    image: str
    """What the chat template of the makers writes for an image."""
    special: str
    settings: dict[str, Any]
    shapes: Shapes


def _linear(name: str, inputs: int, outputs: int) -> Shapes:
    return {name: (inputs, outputs), f"{name}.bias": (outputs,)}


def _norm(name: str, size: int = HIDDEN) -> Shapes:
    return {name: (size,), f"{name}.bias": (size,)}


_QKV = {f"v.blk.0.attn_{name}": (HIDDEN, HIDDEN) for name in "qkv"}
_BIASED_QKV = _QKV | {f"{name}.bias": (HIDDEN,) for name in _QKV}
_SIGLIP = _QKV | {"v.position_embd": (HIDDEN, 64), "v.patch_embd.bias": (HIDDEN,)}
_QWEN_TOKENS = "<|vision_start|> <|image_pad|> <|vision_end|>"
_QWEN_IMAGE = _QWEN_TOKENS.replace(" ", "")
_QWEN = (
    {"v.patch_embd.weight.1": (PATCH, PATCH, 3, HIDDEN)}
    | _linear("mm.0", 4 * HIDDEN, 4 * HIDDEN)
    | _linear("mm.2", 4 * HIDDEN, WIDTH)
)
_QWEN3 = (
    _QWEN
    | {"v.position_embd": (HIDDEN, 64), "v.patch_embd.bias": (HIDDEN,)}
    | _linear("v.blk.0.attn_qkv", HIDDEN, 3 * HIDDEN)
)
_DEEPSTACK = (
    _norm("v.deepstack.0.norm", 4 * HIDDEN)
    | _linear("v.deepstack.0.fc1", 4 * HIDDEN, 4 * HIDDEN)
    | _linear("v.deepstack.0.fc2", 4 * HIDDEN, WIDTH)
)
_TILES = " ".join(f"<row_{y}_col_{x}>" for y in (1, 2) for x in (1, 2))

MODELS = {
    "idefics3": Seeing(
        "llama",
        "<image>",
        f"<image> <fake_token_around_image> <global-img> {_TILES}",
        {"projector.scale_factor": 2, "preproc_image_size": 64},
        _SIGLIP | {"mm.model.fc": (4 * HIDDEN, WIDTH)},
    ),
    "gemma3": Seeing(
        "gemma3",
        "<start_of_image>",
        "<pad> <start_of_image> <end_of_image>",
        {"projector.scale_factor": 1},
        _SIGLIP | {"mm.input_projection": (WIDTH, HIDDEN), "mm.soft_emb_norm": (HIDDEN,)},
    ),
    "gemma4v": Seeing(
        "gemma4",
        "<|image|>",
        "<|image|> <|image> <image|>",
        {},
        _QKV | {"v.position_embd": (HIDDEN, 1024, 2), "mm.input_projection": (HIDDEN, WIDTH)},
    ),
    "gemma4uv": Seeing(
        "gemma4",
        "<|image|>",
        "<|image|> <|image> <image|>",
        {"block_count": 0},
        _linear("v.patch_embd", 27 * PATCH**2, HIDDEN) | _norm("v.patch_norm.1", 27 * PATCH**2)
        | _norm("v.patch_norm.2") | _norm("v.patch_norm.3")
        | {"v.position_embd": (HIDDEN, 1024, 2), "mm.input_projection": (HIDDEN, WIDTH)},
    ),
    "pixtral": Seeing(
        "mistral3",
        "[IMG]",
        "[IMG] [IMG_END]",
        {"preproc_image_size": 64, "spatial_merge_size": 2},
        _QKV | {
            "mm.1": (HIDDEN, WIDTH), "mm.2": (WIDTH, WIDTH), "mm.input_norm": (HIDDEN,),
            "mm.patch_merger": (4 * HIDDEN, HIDDEN), "v.token_embd.img_break": (WIDTH,),
        },
    ),
    "qwen2vl_merger": Seeing("qwen2vl", _QWEN_IMAGE, _QWEN_TOKENS, {}, _QWEN | _BIASED_QKV),
    "qwen2.5vl_merger": Seeing(
        "qwen2vl", _QWEN_IMAGE, _QWEN_TOKENS, {"n_wa_pattern": 2}, _QWEN | _BIASED_QKV
    ),
    "qwen3vl_merger": Seeing("qwen35", _QWEN_IMAGE, _QWEN_TOKENS, {}, _QWEN3),
    "qwen3vl_merger-deepstack": Seeing(
        "qwen3vl", _QWEN_IMAGE, _QWEN_TOKENS, {}, _QWEN3 | _DEEPSTACK
    ),
}  # fmt: skip


def tiny_seeing_gguf(name: str, layers: int, directory: Path) -> Path:
    """Write `model.gguf` and its mmproj file. Returns the former."""
    family, image, special, _, _ = MODELS[name]
    template = (
        "{% for m in messages %}<|im_start|>{{ m.role }}\n{% if m.content is string %}"
        "{{ m.content }}{% else %}{% for part in m.content %}{% if part.type == 'image' %}"
        + image
        + "{% else %}{{ part.text }}{% endif %}{% endfor %}{% endif %}<|im_end|>\n{% endfor %}"
        "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
    )
    write_projector(name, directory / "mmproj-model.gguf")
    deepstack = {"n_deepstack_layers": 1} if family == "qwen3vl" else {}
    text_settings = deepstack | short_window(family)
    return tiny_gguf(family, layers, directory, text_settings, tuple(special.split()), template)


def write_projector(name: str, path: Path, width: int = WIDTH) -> None:
    """Write the mmproj file of one of `MODELS`, for a language model of this `width`."""
    settings = MODELS[name].settings
    shapes = MODELS[name].shapes
    if width != WIDTH:
        outputs = {"mm.2", "mm.2.bias", "mm.input_projection"} & shapes.keys()
        shapes = shapes | {tensor: (*shapes[tensor][:-1], width) for tensor in outputs}
    sizes = {
        "embedding_length": HIDDEN, "feed_forward_length": 2 * HIDDEN, "block_count": 1,
        "attention.head_count": 2, "attention.layer_norm_epsilon": 1e-6, "projection_dim": width,
        "image_size": 32, "patch_size": PATCH, "image_mean": [0.5] * 3, "image_std": [0.5] * 3,
    }  # fmt: skip
    metadata = {
        "general.architecture": "clip",
        "clip.has_vision_encoder": True,
        "clip.projector_type": name.partition("-")[0],
        **{f"clip.vision.{key}": value for key, value in (sizes | settings).items()},
    }
    common = {
        "v.patch_embd": (PATCH, PATCH, 3, HIDDEN), "v.blk.0.attn_out": (HIDDEN, HIDDEN),
        "v.blk.0.ln1": (HIDDEN,), "v.blk.0.ln2": (HIDDEN,), "v.blk.0.ffn_up": (HIDDEN, 2 * HIDDEN),
        "v.blk.0.ffn_down": (2 * HIDDEN, HIDDEN),
    }  # fmt: skip
    write_gguf(path, metadata, common | shapes)
