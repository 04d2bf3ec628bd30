"""Says whether a stage on SGLang takes images, and makes SGLang's M-RoPE that of transformers.

SGLang runs only the language model. The vision encoder is the PyTorch executor's.

M-RoPE gives a token three positions (time, row, column), and each rotary frequency follows one of
them. `mrope_section` says how many frequencies each of the three gets.
"""

from pathlib import Path

from pxd.backends.sglang.architectures import USE_GGUF
from pxd.backends.torch import skeleton
from pxd.backends.torch.vision_encoder import find_vision_refusal
from pxd.executors.protocol import ModelRefused
from pxd.model_options import ModelVariant
from pxd.models.config import Config
from pxd.models.describe import ModelFiles
from pxd.models.vision import Vision
from pxd.worker.loading.model_files import find_usable_vision

_WITHOUT_IMAGES = f"add --no-vision, or {USE_GGUF}"


def get_supported_vision(
    source: Path, model_files: ModelFiles, variant: ModelVariant
) -> Vision | None:
    """Return the model's vision settings, or None if it runs without images.

    Raises `ModelRefused` if images would not work on SGLang. The model then runs on PyTorch, whose
    release of transformers may be newer.
    """
    if (vision := find_usable_vision(source, variant)) is None:
        return None
    if not vision.traits.on_sglang:
        raise ModelRefused(
            f"{vision.architecture} does not accept images on SGLang; {_WITHOUT_IMAGES}"
        )
    if refusal := find_vision_refusal(source, model_files):
        raise ModelRefused(f"{refusal}; {_WITHOUT_IMAGES}")
    return vision


def add_mrope_settings(config: Config, source: Path, vision: Vision) -> Config:
    """Return `config` with the settings that make SGLang's M-RoPE equal to transformers'.

    transformers assigns the frequencies to time, row and column in turn, until a section is used
    up. SGLang interleaves only if told to, and rescales sections that do not add up. Only images
    reveal the difference.
    """
    text_config = skeleton.read_config(source).get_text_config()
    rope = dict(text_config.rope_parameters)
    num_frequencies = int(text_config.head_dim * rope.get("partial_rotary_factor", 1.0)) // 2
    section = rope.get("mrope_section", vision.traits.mrope_section)
    # Count what transformers assigns: frequencies 1, 4, 7... to rows, and 2, 5, 8... to columns.
    # Time gets the rest.
    rows = len(range(num_frequencies)[1 : 3 * section[1] : 3])
    columns = len(range(num_frequencies)[2 : 3 * section[2] : 3])
    rope |= {
        "mrope_interleaved": True,
        "mrope_section": [num_frequencies - rows - columns, rows, columns],
    }
    others = {name: value for name, value in config.items() if name != "rope_scaling"}
    return others | {"rope_parameters": rope}
