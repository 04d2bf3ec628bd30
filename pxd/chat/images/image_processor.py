"""Runs transformers' processor of a model on one image at a time, with Pillow and NumPy alone.

The model's type chooses the classes, and they get their settings as values: `from_pretrained` needs
torchvision for videos, and would load whatever else the model's files name.

The processor gives the vision encoder's input arrays, and the tokens that stand for the image in a
prompt. Their *span* reaches from the first image token to the last, and a *layout* describes it.
"""

import inspect
import re
import zlib
from contextlib import nullcontext
from functools import cached_property
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from PIL import Image

from pxd.chat.images.image_files import decode_image, read_image_size
from pxd.chat.images.image_limits import MAX_PIXELS
from pxd.chat.images.image_tokens import ImageLayout
from pxd.models.config import Config, ModelConfig, read_json
from pxd.models.errors import ModelError
from pxd.models.families.record import VisionTraits
from pxd.models.families.table import family_of
from pxd.models.image_inputs import ImageArray, ImageInputs
from pxd.models.vision import PROCESSOR_CONFIG, read_image_processor, vision_from_config
from pxd.patches import alias_torchvision_processor
from pxd.planning.cost.vision import MAX_IMAGE_TOKENS

MAX_SETTING = 1 << 14
"""The largest length in pixels, or number of tokens, that a processor's settings may have."""
MAX_ARRAY_BYTES = 120 << 20
"""Limits one image's arrays, so that they fit a worker's reply. Qwen3-VL's largest take 96 MiB."""

_TEXT_OUTPUTS = {
    "input_ids", "attention_mask", "token_type_ids", "mm_token_type_ids",
    "text_replacement_offsets",
}  # fmt: skip
_SKIP_PIXEL_WORK = {
    "resample": Image.Resampling.NEAREST,
    "do_rescale": False,
    "do_normalize": False,
}
"""Processor options that skip the costly work, for when the pixel values do not matter."""


class _ProcessedImage(NamedTuple):
    layout: ImageLayout
    token_ids: list[int]  # from the first image token through the last
    arrays: dict[str, np.ndarray]


class ModelImageProcessor:
    """A model's processor. Its methods raise `ModelError`."""

    def __init__(self, directory: Path, tokenizer: Any) -> None:
        """Read the processor's settings, and import its classes."""
        config = ModelConfig.read(directory)
        vision = vision_from_config(config)
        self._image_settings = read_image_processor(directory)
        if vision is None or vision.refusal or self._image_settings is None:
            raise ModelError("the model cannot see images")
        path = directory / PROCESSOR_CONFIG
        self._settings = read_json(path) if path.is_file() else {}
        _check_settings(self._image_settings, is_size_an_area=vision.mrope)
        _check_settings(self._settings, is_size_an_area=False)
        self._vision = vision
        self._tokenizer = tokenizer
        self._image_token_id = config.raw.get("image_token_id", config.raw.get("image_token_index"))
        self._classes = _import_processor_classes(vision.architecture)

    def estimate(self, file: bytes) -> int:
        """Estimate how many tokens an image adds to a prompt, from its header alone.

        For Idefics 3, SmolVLM and Mistral 3, transformers leaves out the markers of tiles or rows.
        """
        width, height = read_image_size(file)
        counts = self._processor._get_num_multimodal_tokens(image_sizes=[(height, width)])
        return int(counts.num_image_tokens[0])

    def lay_out(self, file: bytes) -> ImageLayout:
        """Return an image's layout. This decodes the whole file, to find any damage early."""
        return self._process(file, _SKIP_PIXEL_WORK).layout

    def preprocess(self, file: bytes) -> ImageInputs:
        """Return the tokens of an image's span, and the vision encoder's input arrays."""
        processed = self._process(file, {})
        if not np.isfinite(processed.arrays["pixel_values"]).all():
            raise ModelError("the model's image_mean or image_std is wrong; pull it again")
        arrays = {name: ImageArray.of(array) for name, array in processed.arrays.items()}
        return ImageInputs(tuple(processed.token_ids), arrays)

    def _process(self, file: bytes, options: Config) -> _ProcessedImage:
        """Decode an image, run the processor on it, and check the outputs."""
        processor = self._processor
        vision = self._vision
        # Only ever a decoded image: transformers would open a string as a path or a URL.
        image = decode_image(file)
        try:
            outputs = processor(
                text=[processor.image_token],
                images=[[image]],
                add_special_tokens=False,
                return_tensors=None,
                return_text_replacement_offsets=True,
                **options,
            )
        except ValueError as error:
            raise ModelError(
                f"the model's processor rejects an image of {image.width} x {image.height} "
                f"pixels ({error!s:.200}); try another size, or else pull the model again"
            ) from error
        arrays = {
            name: np.asarray(array) for name, array in outputs.items() if name not in _TEXT_OUTPUTS
        }
        [tokens] = outputs["input_ids"]
        [[replaced]] = outputs["text_replacement_offsets"]
        # Find the span. Some models have other tokens inside it, such as separators between tiles.
        token = (
            processor.image_token_ids[0] if self._image_token_id is None else self._image_token_id
        )
        positions = [index for index, token_id in enumerate(tokens) if token_id == token]
        tokens = tokens[positions[0] : positions[-1] + 1] if positions else []
        must_be_contiguous = vision.mrope or vision.bidirectional
        has_gaps = len(positions) < len(tokens)
        if not tokens or (must_be_contiguous and has_gaps):
            raise ModelError("the model's processor does not match its config.json; pull it again")
        # Count at least 4 bytes a value: `lay_out` leaves pixels as uint8, `preprocess` does not.
        if sum(max(array.itemsize, 4) * array.size for array in arrays.values()) > MAX_ARRAY_BYTES:
            raise ModelError(
                f"the model's processor makes {len(tokens)} tokens of this image, too many for "
                "one; scale it down"
            )
        rows = columns = 0
        if vision.mrope:
            # The grid is (time, height, width) in patches, of which each token merges a square.
            _, rows, columns = arrays["image_grid_thw"][0] // processor.image_processor.merge_size
        layout = ImageLayout(
            placeholder=processor.image_token,
            expansion=zlib.compress(replaced["replacement"].encode()),
            token=token,
            token_text=self._tokenizer.convert_ids_to_tokens(token),
            count=len(tokens),
            rows=int(rows),
            columns=int(columns),
            bidirectional=vision.bidirectional,
        )
        return _ProcessedImage(layout, tokens, arrays)

    @cached_property
    def _processor(self) -> Any:
        """The processor. Each worker builds its own, since some add tokens to the tokenizer."""
        processor_class, image_class = self._classes
        names = inspect.signature(processor_class).parameters.keys() - {"chat_template", "kwargs"}
        settings = {name: self._settings[name] for name in names & self._settings.keys()}
        # The parts for video and audio stay None, which the library would refuse.
        lenient_class = type(
            processor_class.__name__,
            (processor_class,),
            {"check_argument_for_proper_class": _accept_any_class},
        )
        try:
            image_processor = image_class.from_dict(self._image_settings)
            if self._vision.mrope:
                _limit_area(image_processor)
            parts = {"image_processor": image_processor, "tokenizer": self._tokenizer}
            # Every part defaults to None, even if the settings have it. `parts` then fills in two.
            absent_parts = dict.fromkeys(processor_class.get_attributes())
            return lenient_class(**(settings | absent_parts | parts))
        except Exception as error:
            raise ModelError(
                f"the model's processor cannot be loaded; pull it again: {error!s:.200}"
            ) from error


def _limit_area(qwen: Any) -> None:
    """Have Qwen's processor scale images down to the size for which plans reserve memory."""
    pixels = MAX_IMAGE_TOKENS * (qwen.patch_size * qwen.merge_size) ** 2
    # Despite their names, these are the min and max area in pixels.
    qwen.size.shortest_edge = min(qwen.size.shortest_edge, pixels)
    qwen.size.longest_edge = min(qwen.size.longest_edge, pixels)


def _accept_any_class(*_: object) -> None:
    pass


def _import_processor_classes(architecture: str) -> tuple[Any, Any]:
    """Import the processor and the Pillow image processor, with which all nodes resize alike."""
    from transformers.models.auto.image_processing_auto import IMAGE_PROCESSOR_MAPPING_NAMES
    from transformers.models.auto.processing_auto import PROCESSOR_MAPPING_NAMES

    image_class = _import_class(
        IMAGE_PROCESSOR_MAPPING_NAMES[architecture]["pil"], "image_processing_pil"
    )
    traits = family_of(architecture).vision or VisionTraits()
    with (
        alias_torchvision_processor(image_class.__module__)
        if traits.imports_torchvision
        else nullcontext()
    ):
        name = PROCESSOR_MAPPING_NAMES[traits.processor or architecture]
        return _import_class(name, "processing"), image_class


def _import_class(name: Any, prefix: str) -> Any:
    """Import a class from its own module: the package has only a dummy of some without PyTorch."""
    # Derive the package from the class: "Qwen2VLImageProcessorPil" is in "qwen2_vl".
    model = re.sub(r"(Image)?Processor(Pil)?$", "", name)
    model = re.sub(r"(?<=\d)_?VL$", "_vl", model).lower()
    return getattr(import_module(f"transformers.models.{model}.{prefix}_{model}"), name)


def _check_settings(settings: Config, *, is_size_an_area: bool) -> None:
    """Raise `ModelError` if a setting that sizes arrays or texts is out of bounds.

    With `is_size_an_area`, `size` counts pixels. Its maximum is harmless: it only scales down.
    """
    for name, value in settings.items():
        is_area = name == "min_pixels" or (is_size_an_area and name == "size")
        if not (is_area or name.endswith(("size", "seq_len", "seq_length"))):
            continue
        if is_area and isinstance(value, dict):
            value = value.get("shortest_edge")
        # A setting may be a dict, a list or a single number.
        sizes = value.values() if isinstance(value, dict) else np.ravel(np.array(value, object))
        limit = MAX_PIXELS if is_area else MAX_SETTING
        if any(n is not None and not (isinstance(n, int) and 0 < n <= limit) for n in sizes):
            raise ModelError(
                f"the {name:.40} of the model's processor is not from 1 to {limit}; pull it again"
            )
