"""Says from a model's files whether pxd can run its vision encoder, and what images change in its
language model."""

import re
from collections.abc import Iterable
from pathlib import Path

import msgspec

from pxd.models.config import Config, ModelConfig, read_json
from pxd.models.errors import ModelError
from pxd.models.families.record import VisionTraits
from pxd.models.families.table import FAMILIES
from pxd.models.formats.safetensors import read_header
from pxd.models.gguf.directory import MMPROJ, is_gguf
from pxd.models.gguf.projector import Projector
from pxd.models.shards import read_tensor_names
from pxd.models.template_files import DEFAULT_TEMPLATE, TEMPLATE_FILE, read_templates
from pxd.planning.cost.tensors import VISION
from pxd.planning.cost.vision import vision_cost
from pxd.planning.model import ModelCost, VisionCost

IMAGE_PROCESSOR_CONFIG = "preprocessor_config.json"
PROCESSOR_CONFIG = "processor_config.json"
_DEFAULT_DEEPSTACK = (8, 16, 24)
"""The encoder layers whose outputs DeepStack uses, if config.json names none."""
_IMAGE_WORD = re.compile("image|img", re.IGNORECASE)
_QUANTIZED_DTYPES = ("U8", "I8", "U32", "I32", "F8_E4M3", "F8_E5M2")


class Vision(msgspec.Struct, frozen=True, kw_only=True):
    """Describes a vision model. `traits` are its family's; the fields after it also depend on this
    model's config.json."""

    architecture: str
    """The `model_type` of the whole model."""
    refusal: str = ""
    """Why pxd cannot show it images, as a clause about "it"; empty if pxd can."""
    traits: VisionTraits = VisionTraits()
    bidirectional: bool = False
    """Whether an image's tokens attend to each other."""
    deepstack_layers: int = 0
    """The number of initial layers to whose outputs the encoder's DeepStack embeddings are
    added."""

    @property
    def mrope(self) -> bool:
        """Whether an image's tokens have rotary positions of time, row and column."""
        return bool(self.traits.mrope_section)

    def is_bidirectional(self, *, sliding: bool) -> bool:
        """Return whether an image's tokens attend to each other in a layer with or without a
        window."""
        return self.bidirectional and (sliding or self.traits.bidirectional == "always")


def is_vision_tensor(name: str) -> bool:
    """Return whether a checkpoint's tensor belongs to the vision encoder or its projector."""
    return bool(VISION.search(name))


def read_vision(directory: Path) -> Vision | None:
    """Describe a model's support for images; None for a text model. Needs only the weights' index
    or headers. Blocks. Raises `ModelError`."""
    if is_gguf(directory):
        return _read_gguf_vision(directory) if (directory / MMPROJ).exists() else None
    config = ModelConfig.read(directory)
    vision = vision_from_config(config)
    if vision is None or vision.refusal:
        return vision
    refusal = _why_no_encoder(read_tensor_names(directory)) or _why_no_processor(directory)
    return msgspec.structs.replace(vision, refusal=refusal or _why_no_template(directory))


def _read_gguf_vision(directory: Path) -> Vision:
    """Return a `Vision` with only the architecture and refusal. `Projector` knows the rest."""
    try:
        return Vision(architecture=Projector(directory).name, refusal=_why_no_template(directory))
    except ModelError as error:
        return Vision(architecture="", refusal=str(error))


def vision_from_config(config: ModelConfig) -> Vision | None:
    """Like `read_vision`, as far as the configuration tells."""
    encoder = config.raw.get("vision_config")
    if not isinstance(encoder, dict):
        return None
    name = config.architecture
    traits = FAMILIES[name].vision if name in FAMILIES else None
    if traits is None:
        how = "sees through cross-attention" if name == "mllama" else "has a vision encoder"
        return Vision(architecture=name, refusal=f"{name:.40} {how}, which pxd cannot run")
    text = config.raw.get("text_config")
    attention = text.get("use_bidirectional_attention") if isinstance(text, dict) else None
    indexes = encoder.get("deepstack_visual_indexes", _DEFAULT_DEEPSTACK)
    is_bidirectional_by_config = traits.bidirectional != "never" and attention == "vision"
    has_deepstack = traits.deepstack and isinstance(indexes, list | tuple)
    return Vision(
        architecture=name,
        traits=traits,
        bidirectional=traits.bidirectional == "always" or is_bidirectional_by_config,
        deepstack_layers=len(indexes) if has_deepstack else 0,
    )


def read_vision_cost(directory: Path, vision: Vision) -> VisionCost:
    """Return the memory of an encoder that pxd can run. Raises `ModelError`."""
    if is_gguf(directory):
        return Projector(directory).cost()
    config = ModelConfig.read(directory).raw
    processor = read_image_processor(directory) or {}
    try:
        return vision_cost(
            config, processor, _unquantized_encoder_bytes(directory), vision.deepstack_layers
        )
    except ValueError as error:
        raise ModelError(f"{directory / 'config.json'}: {error}") from error


def add_vision_cost(
    text: ModelCost, config: Config, encoder: VisionCost | None = None
) -> ModelCost | None:
    """Add a vision `encoder` to the cost of a `text` model; by default, an estimated one. Return
    None if `config` has no encoder that pxd runs. Raises `ModelError` and `ValueError`."""
    vision = vision_from_config(ModelConfig(config))
    if vision is None or vision.refusal:
        return None
    return msgspec.structs.replace(
        text,
        vision=encoder or vision_cost(config, {}, deepstack=vision.deepstack_layers),
        # The layers that get DeepStack embeddings must stay with the encoder, in the first stage.
        splits=tuple(cut for cut in text.splits if cut >= vision.deepstack_layers),
    )


def _unquantized_encoder_bytes(directory: Path) -> int:
    """Return the bytes of the encoder's weights in memory, or 0 to have them estimated.

    An estimate is needed if tensors are missing, or quantized: an executor may dequantize them.
    """
    files = [path for path in directory.glob("model*.safetensors") if path.is_file()]
    tensors = {}
    for file in files:
        for name, info in read_header(file).items():
            if is_vision_tensor(name):
                tensors[name] = info
    if not tensors:
        return 0
    missing = set(filter(is_vision_tensor, read_tensor_names(directory))) - tensors.keys()
    if missing:
        return 0
    is_packed = any(
        info.dtype in _QUANTIZED_DTYPES and len(info.shape) > 1 for info in tensors.values()
    )
    upcast = ModelConfig.read(directory).upcast
    return 0 if is_packed else sum(info.loaded_bytes(upcast=upcast) for info in tensors.values())


def read_image_processor(directory: Path) -> Config | None:
    """Return the settings of the image processor, from the file that transformers prefers; None if
    there are none. Raises `ModelError`."""
    if (directory / PROCESSOR_CONFIG).is_file():
        nested = read_json(directory / PROCESSOR_CONFIG).get("image_processor")
        if isinstance(nested, dict):
            return nested
    path = directory / IMAGE_PROCESSOR_CONFIG
    return read_json(path) if path.is_file() else None


def _why_no_encoder(tensors: Iterable[str]) -> str:
    if any(map(is_vision_tensor, tensors)):
        return ""
    return "this copy of it lacks the weights of the vision encoder"


def _why_no_processor(directory: Path) -> str:
    if read_image_processor(directory) is not None:
        return ""
    return f"this copy of it lacks {IMAGE_PROCESSOR_CONFIG}"


def _why_no_template(directory: Path) -> str:
    """Return a reason if the chat template ignores images, else "". Base models have no template,
    and some fine-tuned ones have one for text alone."""
    if _IMAGE_WORD.search(read_templates(directory, for_images=True).get(DEFAULT_TEMPLATE, "")):
        return ""
    return (
        "this copy of it has no chat template for images; "
        f"put the original model's {TEMPLATE_FILE} there"
    )
