"""Says whether a stage on SGLang takes images, and makes SGLang's M-RoPE that of transformers.

SGLang runs only the language model. The vision encoder is the PyTorch executor's.
"""

from pathlib import Path

from pxd.executors.model_files import vision_to_run
from pxd.executors.protocol import ModelRefused
from pxd.executors.torch import skeleton
from pxd.executors.torch.vision_encoder import why_no_vision_encoder
from pxd.models.config import Config
from pxd.models.describe import ModelFiles
from pxd.models.vision import Vision
from pxd.wire import ModelVariant


def accepted_vision(source: Path, model_files: ModelFiles, variant: ModelVariant) -> Vision | None:
    """None if the model is to get no images. Raises `ModelRefused` if it could not take them here,
    so that PyTorch runs it, whose release of transformers may be newer."""
    if (vision := vision_to_run(source, variant)) is None:
        return None
    if not vision.traits.on_sglang:
        raise ModelRefused(f"{vision.architecture} does not accept images on SGLang")
    if why := why_no_vision_encoder(source, model_files):
        raise ModelRefused(why)
    return vision


def with_mrope(config: Config, source: Path, vision: Vision) -> Config:
    """Spell out in SGLang's `config` how transformers shares the frequencies among time, row and
    column: by turns, for as long as a section lasts. SGLang does so only if it is told to, and
    rescales sections that do not add up. Text never shows that difference."""
    text = skeleton.read_config(source).get_text_config()
    rope = dict(text.rope_parameters)
    pairs = int(text.head_dim * rope.get("partial_rotary_factor", 1.0)) // 2
    section = rope.get("mrope_section", vision.traits.mrope_section)
    rows, columns = (len(range(pairs)[axis : 3 * section[axis] : 3]) for axis in (1, 2))
    rope |= {"mrope_interleaved": True, "mrope_section": [pairs - rows - columns, rows, columns]}
    others = {name: value for name, value in config.items() if name != "rope_scaling"}
    return others | {"rope_parameters": rope}
