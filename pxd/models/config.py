"""Reads the settings that pxd needs from a model's config.json and generation_config.json.

Families name the same setting differently, so several keys are tried in order. A multimodal model
nests its language model's settings, which then take precedence over the top level.
"""

import json
import re
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import msgspec

from pxd.cluster.aliases import PresetMessage
from pxd.cluster.model_settings import MAX_STOP_LENGTH, MAX_STOPS, ModelSettings, Penalty
from pxd.models.containment import check_directory
from pxd.models.errors import ModelError
from pxd.models.formats.safetensors import check_json_size, reject_lfs_pointer
from pxd.planning.cost.fields import dtype_of
from pxd.text import TextError, decode_utf8

MAX_CONFIG_BYTES = 16 << 20
MAX_LAYERS = 2000
MAX_EOS_IDS = 128
MAX_TOKEN_BYTES = 4096
"""The max length of one token's text, so that `max_tokens` also limits an output's size."""

Config = dict[str, Any]

_Stop = Annotated[str, msgspec.Meta(max_length=MAX_STOP_LENGTH)]
_Stops = Annotated[list[_Stop], msgspec.Meta(max_length=MAX_STOPS)]

_ESCAPED_SURROGATE = re.compile(rb"\\u[dD][89a-fA-F]")
_TEXT_CONFIG_KEYS = ("text_config", "llm_config", "language_config", "language_model")
_NUM_LAYERS_KEYS = (
    "num_hidden_layers",
    "n_layers",
    "n_layer",
    "num_layers",
    "num_transformer_layers",
)
_HIDDEN_SIZE_KEYS = ("hidden_size", "n_embd", "d_model", "model_dim", "dim")
CONTEXT_LENGTH_KEYS = (
    "max_position_embeddings",
    "n_positions",
    "max_seq_len",
    "seq_length",
    "max_sequence_length",
    "max_context_length",
    "model_max_length",
    "n_ctx",
)

_IGNORED_SETTINGS: Config = {
    "bad_words_ids": None, "begin_suppress_tokens": None, "dola_layers": None, "epsilon_cutoff": 0,
    "eta_cutoff": 0, "exponential_decay_length_penalty": None, "force_words_ids": None,
    "forced_bos_token_id": None, "forced_eos_token_id": None,
    "guidance_scale": 1, "max_new_tokens": None, "max_time": None, "min_length": 0,
    "min_new_tokens": 0, "mirostat": 0, "no_repeat_ngram_size": 0, "num_beams": 1, "num_ctx": None,
    "penalty_alpha": 0, "sequence": None, "sequence_bias": None,
    "suppress_tokens": None, "tfs_z": 1, "token_healing": False, "top_h": None, "typical_p": 1,
    "watermarking_config": None, "xtc_probability": 0,
}  # fmt: skip
"""Settings of transformers, llama.cpp and Ollama that change the output there but not in pxd, each
with the value that switches it off."""

_TokenId = Annotated[int, msgspec.Meta(ge=0)]
_SETTING_TYPES: Config = {
    "do_sample": bool,
    "eos_token_id": _TokenId | list[int | None],
    "frequency_penalty": Penalty,
    "presence_penalty": Penalty,
    "min_p": Annotated[float, msgspec.Meta(ge=0, le=1)],
    "repeat_last_n": Annotated[int, msgspec.Meta(ge=-1, lt=1 << 31)],
    "repetition_penalty": Annotated[float, msgspec.Meta(ge=0, le=100)],
    "temperature": Annotated[float, msgspec.Meta(ge=0, le=100)],
    # -1 turns it off in vLLM, as 0 does here.
    "top_k": Annotated[int, msgspec.Meta(ge=-1, le=1 << 31)],
    "top_p": Annotated[float, msgspec.Meta(ge=0, le=1)],
}
"""The generation settings that may be quoted. pxd reports an invalid one, and runs without it."""


class Modelfile(msgspec.Struct, frozen=True):
    """What an Ollama model has beside its sampling settings. pxd does not run its template,
    which is in Go's notation. `left_out` names the parts that pxd does not apply."""

    system: str = ""
    messages: tuple[PresetMessage, ...] = ()
    has_template: bool = False
    has_own_template: bool = False
    """Whether that template adds words of its own, so that the model answers differently here."""
    num_predict: int = -1
    """The limit for output tokens. Here and in `seed`, -1 means not set."""
    seed: int = -1
    left_out: tuple[str, ...] = ()


class RequestDefaults(msgspec.Struct, frozen=True):
    """A model's defaults for these request fields."""

    stop: tuple[str, ...] = ()
    max_tokens: int | None = None
    seed: int | None = None


class SamplingDefaults(NamedTuple):
    temperature: float | None = None
    """None if the model has no preference."""
    top_p: float = 1.0
    top_k: int = 0
    min_p: float = 0.0


class PenaltyDefaults(NamedTuple):
    repetition_penalty: float
    window: int | None
    """llama.cpp's `repeat_last_n`: -1 for all tokens, 0 for none. None if it is not set."""


def read_text(path: Path, limit: int = MAX_CONFIG_BYTES) -> str:
    """Read a text file of at most `limit` bytes. Raises `ModelError`."""
    reject_lfs_pointer(path)
    try:
        with path.open("rb") as file:
            data = file.read(limit + 1)
    except FileNotFoundError as error:
        raise ModelError(f"{path.parent} has no {path.name}") from error
    except OSError as error:
        raise ModelError(f"cannot read {path}: {error.strerror or error}") from error
    if len(data) > limit:
        raise ModelError(f"{path} is larger than {limit} bytes, which is invalid")
    try:
        return decode_utf8(data)
    except TextError as error:
        raise ModelError(f"{path}: {error}") from error


def read_json_bytes(path: Path, limit: int = MAX_CONFIG_BYTES) -> bytes:
    """Read a file of at most `limit` bytes that is safe to decode as JSON. Raises `ModelError`."""
    data = read_text(path, limit).encode()
    check_json_size(data, path)
    return data


def read_json(path: Path, limit: int = MAX_CONFIG_BYTES) -> Config:
    """Read a JSON object of at most `limit` bytes. Raises `ModelError`."""
    data = read_json_bytes(path, limit)
    try:
        # Not msgspec: real configurations contain NaN and Infinity.
        value = json.loads(data)
        if _ESCAPED_SURROGATE.search(data):
            # `loads` accepts a lone surrogate, which cannot be encoded. Fail here, not later.
            json.dumps(value, ensure_ascii=False).encode()
    except (ValueError, RecursionError) as error:
        raise ModelError(f"{path} is damaged: {error}") from error
    if not isinstance(value, dict):
        raise ModelError(f"{path} is damaged: it is not a JSON object")
    return value


def file_reference_error(path: Path, setting: str) -> ModelError:
    """Return the error for a setting in the file `path` that names another file."""
    return ModelError(
        f"{path} names a file in `{setting[:100]}`, and a model may not choose what is read: "
        "remove that setting, or choose another model"
    )


class ModelConfig:
    """A model's configuration. Raises `ModelError` for impossible values.

    Sizes may be absent: some files omit values that equal a default of the model's code.
    """

    def __init__(self, config: Config, generation: Config | None = None) -> None:
        self.raw = config
        self._generation = dict(generation or {})
        self._unreadable: list[str] = []
        for key, kind in _SETTING_TYPES.items():
            if self._generation.get(key) is not None:
                try:
                    self._generation[key] = msgspec.convert(
                        self._generation[key], kind, strict=False
                    )
                except msgspec.ValidationError:
                    self._generation[key] = None
                    self._unreadable.append(f"{key} (invalid)")
        self._text_config: Config = {}
        for key in _TEXT_CONFIG_KEYS:
            if isinstance(config.get(key), dict):
                self._text_config = config[key]
                break

    @classmethod
    def read(cls, directory: Path) -> "ModelConfig":
        """Read the configuration in `directory`. Every reader of a model begins here, so this also
        checks that no file leads out of the directory."""
        check_directory(directory)
        config = read_json(directory / "config.json")
        if "configuration_files" in config:
            raise file_reference_error(directory / "config.json", "configuration_files")
        path = directory / "generation_config.json"
        if not path.is_file():
            return cls(config)
        read_text(path)  # Engines fail on another encoding, but ignore a file with bad JSON.
        try:
            return cls(config, read_json(path))
        except ModelError:
            model_config = cls(config)
            model_config._unreadable.append(f"all of {path.name} (damaged)")
            return model_config

    def _get(self, key: str) -> Any:
        value = self._text_config.get(key)
        return self.raw.get(key) if value is None else value

    def _first_integer(self, keys: tuple[str, ...], limit: int) -> int | None:
        """Return the first of `keys` that has an integer value, which must be in (0, limit]."""
        for key in keys:
            value = self._get(key)
            if isinstance(value, int) and not isinstance(value, bool):
                if not 0 < value <= limit:
                    raise ModelError(f"config.json has {key} = {value}, which is invalid")
                return value
        return None

    @property
    def architecture(self) -> str:
        name = self.raw.get("model_type")
        if not isinstance(name, str) or not name.replace("-", "_").replace(".", "_").isidentifier():
            raise ModelError("config.json has no usable model_type; is this a language model?")
        return name

    @property
    def layers(self) -> int | None:
        return self._first_integer(_NUM_LAYERS_KEYS, MAX_LAYERS)

    @property
    def hidden_size(self) -> int | None:
        return self._first_integer(_HIDDEN_SIZE_KEYS, 1 << 20)

    @property
    def vocabulary(self) -> int | None:
        return self._first_integer(("vocab_size", "padded_vocab_size"), 1 << 26)

    @property
    def context(self) -> int | None:
        """The longest possible sequence, in positions."""
        return self._first_integer(CONTEXT_LENGTH_KEYS, 1 << 40)

    @property
    def rope(self) -> Config:
        """The rotary settings. As in transformers, the older name wins."""
        settings = self._get("rope_scaling") or self._get("rope_parameters")
        return settings if isinstance(settings, dict) else {}

    @property
    def may_tie(self) -> bool:
        """Whether `lm_head` may be tied to the embedding: many models' code assumes this if the
        configuration does not say."""
        return self._get("tie_word_embeddings") is not False

    @property
    def quantization(self) -> Config | None:
        """How the weights are quantized; None if they are not."""
        settings = self._get("quantization") or self._get("quantization_config")
        return settings if isinstance(settings, dict) else None

    @property
    def element_bytes(self) -> float:
        """Average bytes per weight, according to the configuration."""
        quantization = self.quantization
        if quantization is not None and isinstance(quantization.get("bits"), int):
            group = quantization.get("group_size")
            # Each group of weights also has a 16-bit scale and a 16-bit bias.
            overhead = 4 / group if isinstance(group, int) and group > 0 else 0.0
            return float(quantization["bits"] / 8 + overhead)
        return 4.0 if self.dtype == "float32" else 2.0

    @property
    def dtype(self) -> str:
        """The floating-point type of activations: bfloat16, float16 or float32."""
        return dtype_of(self.raw, self._text_config)

    @property
    def upcast(self) -> bool:
        """Whether weights that are stored in 16 bits are loaded as float32, as in transformers."""
        return self.dtype == "float32" and self.quantization is None

    @property
    def sampling(self) -> SamplingDefaults:
        """The sampling parameters for requests that set none."""
        if self._generation.get("do_sample") is False:
            return SamplingDefaults(temperature=0.0)  # greedy
        if not {"do_sample", "temperature", "top_p", "top_k", "min_p"} & self._generation.keys():
            return SamplingDefaults()
        return SamplingDefaults(
            self._generation_number("temperature", default=1.0),
            self._generation_number("top_p", default=1.0),
            max(self._generation.get("top_k") or 0, 0),
            self._generation_number("min_p", default=0.0),
        )

    @property
    def penalties(self) -> PenaltyDefaults:
        """The repetition penalty for requests that set none."""
        penalty = self._generation_number("repetition_penalty", default=1.0) or 1.0
        return PenaltyDefaults(max(penalty, 0.01), self._generation.get("repeat_last_n"))

    @property
    def modelfile(self) -> Modelfile:
        """The Ollama Modelfile; empty for a model that does not come from Ollama."""
        return self._generation_value("modelfile", Modelfile) or Modelfile()

    @property
    def infill_template(self) -> str:
        """Empty unless the model's GGUF file says how it fills in the middle."""
        return str(self._generation_value("infill_template", str) or "")

    @property
    def defaults(self) -> RequestDefaults:
        stop = self._generation_value("stop_strings", _Stop | _Stops) or ()
        modelfile = self.modelfile
        return RequestDefaults(
            stop=(stop,) if isinstance(stop, str) else tuple(filter(None, stop)),
            max_tokens=modelfile.num_predict if modelfile.num_predict > 0 else None,
            seed=modelfile.seed if modelfile.seed >= 0 else None,
        )

    @property
    def settings(self) -> ModelSettings:
        """The model's own defaults for the settings that `pxd set` can override."""
        temperature, top_p, top_k, min_p = self.sampling
        penalty, window = self.penalties
        keys = self._generation.keys()
        defaults = self.defaults
        return ModelSettings(
            system=self.modelfile.system or None,
            temperature=temperature,
            top_p=top_p if "top_p" in keys else None,
            top_k=top_k if "top_k" in keys else None,
            min_p=min_p if "min_p" in keys else None,
            repetition_penalty=penalty if "repetition_penalty" in keys else None,
            repeat_last_n=window,
            presence_penalty=self._generation.get("presence_penalty"),
            frequency_penalty=self._generation.get("frequency_penalty"),
            max_tokens=defaults.max_tokens,
            stop=defaults.stop or None,
            context=self.context,
        )

    @property
    def default_origins(self) -> dict[str, str]:
        """For each of `settings` that a GGUF file leaves open, the program whose default it is."""
        return self._generation_value("default_origins", dict[str, str]) or {}

    @property
    def left_out(self) -> tuple[str, ...]:
        """The names of the model's settings that pxd does not apply."""
        settings = self._generation
        unused = (
            key
            for key, off in _IGNORED_SETTINGS.items()
            if settings.get(key) not in (None, [], off)
        )
        return *self._unreadable, *unused, *self.modelfile.left_out

    def _generation_value(self, key: str, kind: Any) -> Any:
        """Return a generation setting as the type `kind`; None if it is missing."""
        try:
            return msgspec.convert(self._generation.get(key), kind | None)
        except msgspec.ValidationError as error:
            raise ModelError(f"generation_config.json is damaged: {key}: {error}") from error

    def _generation_number(self, key: str, default: float) -> float:
        value = self._generation.get(key)
        return default if value is None else float(value)

    @property
    def eos(self) -> tuple[int, ...]:
        """The ids of the tokens that end generation, from the first configuration that has any."""
        for source in (self._generation, self._text_config, self.raw):
            value = source.get("eos_token_id")
            values = value if isinstance(value, list) else [value]
            token_ids = tuple(token for token in values if isinstance(token, int) and token >= 0)
            if len(token_ids) > MAX_EOS_IDS:
                raise ModelError(f"its eos_token_id lists more than {MAX_EOS_IDS} tokens")
            if token_ids:
                return token_ids
        return ()
