"""Gives each model the name that people see, and finds the model that a person or a client names.

A model's source says where its files are: a directory, a GGUF file, Ollama's manifest of one, a
Hugging Face id (with :TAG for a GGUF file), or `demo`. The source of a model with a LoRA adapter
names both.

A model's name is the end of its source: `Qwen/Qwen3-8B` is named `Qwen3-8B`, unless another model
has that name. `asked` is always the text that a person or client gave.
"""

import re
from collections.abc import Collection, Iterable, Mapping
from difflib import SequenceMatcher

from pxd.settings import GGUF

MAX_SUGGESTIONS = 3
MAX_LISTED = 8
MAX_COMPARED_CHARS = 128
"""Fuzzy matching looks only at this many characters of a name."""
MIN_SUBSTRING_CHARS = 3
"""The minimum characters for a match as a prefix or substring."""
MIN_SIMILARITY = 0.65
"""The score that a suggestion needs: its similarity from 0 to 1, plus 1 per substring match."""
MAX_GAP_TO_BEST_MATCH = 0.5
"""How far a suggestion's score may be below the best one."""

_ADAPTER_SEPARATOR = " with adapter "
_HUB_CACHE_DIR = re.compile(r"/.*/models--(.+)/snapshots/[^/]+")
"""A directory in the cache of Hugging Face. Captures `OWNER--REPOSITORY`."""
_HUB_CACHE_GGUF = re.compile(rf"{_HUB_CACHE_DIR.pattern}/(?:.*/)?([^/]+)\{GGUF}")
"""A GGUF file in such a directory. Also captures the file's stem."""
_OLLAMA_MANIFEST = re.compile(r"/.*/manifests/[^/]+\.[^/]+/([^/]+)/([^/]+)/([^/]+)")
"""A manifest in the store of Ollama. Captures the owner, the name and the tag."""
_GGUF_SUFFIX = re.compile(rf"(-00001-of-\d{{5}})?\{GGUF}$")
"""What the name of a GGUF file has after that of the model, also if it is in several parts."""
_QUANTIZATION = re.compile(
    r"(?:^|[.-])((?:UD-)?(?:I?Q[1-8]|TQ[12]|MXFP4|NVFP4|BF16|F16|F32)\w*)$", re.IGNORECASE
)
_PXD_MODEL_DIR = re.compile(r"(/.*/models/.+)-[0-9a-f]{16}")
"""A directory in which pxd keeps a model from other nodes."""
_HUB_PREFIX_OR_LATEST_TAG = re.compile(r"^(https?://)?(hf\.co|huggingface\.co)/|:latest$")
"""The prefix that Ollama's clients give a model of the hub, and the default tag."""
_HUB_URL = re.compile(
    r"(?:https?://)?(?:hf\.co|huggingface\.co)/(?P<repository>[\w.-]+/[\w.-]+)"
    r"(?:/(?:blob|resolve|tree)/main(?:/(?P<path>[^?#]+?))?)?/?"
    r"(?:\?show_file_info=(?P<shown>[^&#]+).*|[?#].*)?"
)
"""The URL of a repository on the hub, or of a file in it, as copied from a browser."""
_TAGGED_HUB_ID = re.compile(r"[\w.-]+/[\w.-]+:.+")
"""A hub id with a tag that selects a GGUF file, such as `Qwen/Qwen3-8B-GGUF:Q4_K_M`."""


def normalize_model_name(asked: str) -> str:
    """Strip the hub's address and `:latest` from a name. A file's URL becomes `repo:file`."""
    if address := _HUB_URL.fullmatch(asked):
        file = address["shown"] or address["path"] or ""
        # Decode the URL escapes from %20 to %7F.
        file = re.sub(r"%([2-7][0-9A-Fa-f])", lambda escape: chr(int(escape[1], 16)), file)
        return f"{address['repository']}:{file}".removesuffix(":")
    return _HUB_PREFIX_OR_LATEST_TAG.sub("", asked)


def parse_quantization(file: str) -> str:
    """Return the quantization in a GGUF file's name, such as Q4_K_M, or else the name's stem."""
    stem = _GGUF_SUFFIX.sub("", file.rpartition("/")[2])
    match = _QUANTIZATION.search(stem)
    return match[1] if match else stem


def is_quantization(text: str) -> bool:
    return bool(_QUANTIZATION.fullmatch(text))


def looks_like_gguf(asked: str) -> bool:
    """Whether a name that is no path looks like that of a GGUF file on the hub or in Ollama."""
    return ":" in asked or GGUF.removeprefix(".") in asked.lower()


def is_gguf_source(source: str) -> bool:
    """Whether a model is made of a GGUF file, also of one in Ollama's store."""
    return source.endswith(GGUF) or bool(
        _OLLAMA_MANIFEST.fullmatch(source) or _TAGGED_HUB_ID.fullmatch(source)
    )


def gguf_commit(source: str) -> str:
    """Return the commit of a GGUF file in the cache of Hugging Face; empty for any other source."""
    is_cached = _HUB_CACHE_GGUF.fullmatch(source)
    # The path is .../snapshots/COMMIT/..., and a commit has 40 hex digits.
    return source.rpartition("/snapshots/")[2].partition("/")[0][:40] if is_cached else ""


def full_name(source: str) -> str:
    """Return the name that the hub or Ollama uses for a cached model, or else the last part."""
    stored = any(
        form.fullmatch(source) for form in (_HUB_CACHE_DIR, _HUB_CACHE_GGUF, _OLLAMA_MANIFEST)
    )
    # "library" is Ollama's default owner, which it does not show.
    return (
        "/".join(_split_name_parts(source)).removeprefix("library/")
        if stored
        else shortest_unique_name(source)
    )


def join_adapter(model: str, adapter: str) -> str:
    """Return the source of a model with an adapter, which is a directory or a hub id."""
    return f"{model}{_ADAPTER_SEPARATOR}{adapter}"


def split_adapter(source: str) -> tuple[str, str]:
    """Return the model and the adapter in a source; both are empty if it has no adapter."""
    model, _, adapter = source.rpartition(_ADAPTER_SEPARATOR)
    return (model, adapter) if model and "/" in adapter else ("", "")


def shortest_unique_name(source: str, taken: Collection[str] = ()) -> str:
    """Return the shortest run of a source's last parts that is not among the `taken` names."""
    lower = {name.lower() for name in taken}
    parts = _split_name_parts(source)
    names = ("/".join(parts[-count:]) for count in range(1, len(parts) + 1))
    return next((name for name in names if name and name.lower() not in lower), source)


def is_same_source(source: str, other: str) -> bool:
    """Return whether two sources are the same model. Case matters in paths, not in hub ids."""
    model, adapter = split_adapter(source)
    other_model, other_adapter = split_adapter(other)
    if adapter and other_adapter:
        return is_same_source(model, other_model) and is_same_source(adapter, other_adapter)
    if _HUB_CACHE_GGUF.fullmatch(source):
        source = full_name(source)
    if _HUB_CACHE_GGUF.fullmatch(other):
        other = full_name(other)
    if source.startswith("/") or other.startswith("/"):
        return source == other
    return source.lower() == other.lower()


def resolve_model_name(asked: str, models: Mapping[str, str]) -> str | None:
    """Resolve `asked` among `models` (name to source); None if it is unknown or ambiguous.

    The case does not matter, nor does Ollama's `:latest`. The owner may be given or left out, but
    another owner's model is another model. A directory that needs more than its last part to be
    told apart is never found by that part alone: it may have meant another model before.
    """
    wanted = normalize_model_name(asked.rstrip("/"))
    # The first rule that matches decides: the exact name, the source, the name in any case.
    if wanted in models:
        return wanted
    matches = [name for name, source in models.items() if is_same_source(source, wanted)]
    matches = matches or [name for name in models if name.lower() == wanted.lower()]
    owner, _, last_part = wanted.lower().rpartition("/")
    # Then `tiny` finds the hub's `ben/tiny`, if no other name ends that way.
    if not owner and not matches and len(find_same_basename(wanted, models)) < 2:
        from_hub = (name for name, source in models.items() if _hub_owner(source))
        matches = [
            name for name in from_hub if shortest_unique_name(models[name]).lower() == last_part
        ]
    # And `ben/tiny` finds a local `tiny`, whose owner is unknown, on the same condition.
    if owner and "/" not in owner and not matches:
        alike = find_same_basename(wanted, models)
        matches = [
            name for name in alike if name.lower() == last_part and not _hub_owner(models[name])
        ]
        matches = matches if len(alike) == 1 else []
    return matches[0] if len(matches) == 1 else None


def find_same_basename(asked: str, names: Iterable[str]) -> list[str]:
    """Return the names that end like `asked`."""
    return [
        name
        for name in names
        if _lower_basename(name) == _lower_basename(normalize_model_name(asked))
    ]


def find_similar_names(asked: str, names: Iterable[str]) -> list[str]:
    """Return the few names most similar to `asked`, ignoring owner, case and punctuation.

    For example, Ollama's `llama3.2:1b` finds Llama-3.2-1B-Instruct.
    """
    names = list(names)
    if alike := find_same_basename(asked, names):
        return alike
    wanted = _strip_for_matching(normalize_model_name(asked)[:MAX_COMPARED_CHARS])
    family = _strip_for_matching(normalize_model_name(asked).partition(":")[0])

    def likeness(name: str) -> float:
        letters = _strip_for_matching(name[:MAX_COMPARED_CHARS])
        score = SequenceMatcher(None, wanted, letters).ratio()
        if len(wanted) >= MIN_SUBSTRING_CHARS:
            # A name may go on with a size or a variant, so its beginning gets 3/4 of the weight.
            prefix_score = SequenceMatcher(None, wanted, letters[: len(wanted)]).ratio()
            score = max(score, (score + 3 * prefix_score) / 4)
        contained = [
            part
            for part in (wanted, family)
            if len(part) >= MIN_SUBSTRING_CHARS and part in letters
        ]
        return score + len(contained)

    scores = {name: likeness(name) for name in names}
    min_score = max(MIN_SIMILARITY, max(scores.values(), default=0) - MAX_GAP_TO_BEST_MATCH)
    near = (name for name in names if scores[name] >= min_score)
    return sorted(near, key=lambda name: -scores[name])[:MAX_SUGGESTIONS]


def suggest_names(asked: str, names: Collection[str]) -> str:
    """Return a hint for an unknown model name: the closest matches, or else what is available."""
    if alike := find_similar_names(asked, names):
        return f"closest match: {' or '.join(alike)}"
    shown = list(names)[:MAX_LISTED]
    more = f" and {len(names) - len(shown)} more" if len(names) > len(shown) else ""
    return f"available: {', '.join(shown) or 'none'}{more}"


def _strip_for_matching(name: str) -> str:
    """Return the last part of a name in lower case, without punctuation."""
    return re.sub(r"[\W_]+", "", _lower_basename(name))


def _lower_basename(name: str) -> str:
    return name.rstrip("/").rpartition("/")[2].lower()


def _hub_owner(source: str) -> str:
    """Return the owner in a hub id; empty for a directory, whose files may be anybody's."""
    _, adapter = split_adapter(source)
    source = adapter or source
    parts = _split_name_parts(source)
    from_hub = _HUB_CACHE_DIR.fullmatch(source) or _HUB_CACHE_GGUF.fullmatch(source)
    has_owner = len(parts) == 2 and (source[:1] != "/" or from_hub)
    return parts[0].lower() if has_owner else ""


def _split_name_parts(source: str) -> list[str]:
    """Split a source into the components that model names are made of, the most specific last."""
    # A model with an adapter is named after the adapter.
    _, adapter = split_adapter(source)
    source = adapter or source
    if match := _HUB_CACHE_GGUF.fullmatch(source):
        repository, stem = match.groups()
        owner, _, name = repository.partition("--")
        return [owner, f"{name}:{parse_quantization(stem + GGUF)}"]
    if _TAGGED_HUB_ID.fullmatch(source):
        return source.split("/", 1)
    if match := _OLLAMA_MANIFEST.fullmatch(source):
        owner, name, version = match.groups()
        return [owner, normalize_model_name(f"{name}:{version}")]
    source = _GGUF_SUFFIX.sub("", source.rstrip("/"))
    if match := _HUB_CACHE_DIR.fullmatch(source):
        return match[1].split("--")
    if match := _PXD_MODEL_DIR.fullmatch(source):
        source = match[1]
    return source.lstrip("/").split("/")
