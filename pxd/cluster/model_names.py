"""Derives short model names from sources, and resolves the names that users type.

A model's source says where its files are. Its name is the shortest ending that is unique:

    Source                                          Name
    Qwen/Qwen3-8B                                   Qwen3-8B
    Qwen/Qwen3-8B-GGUF:Q4_K_M                       Qwen3-8B-GGUF:Q4_K_M
    /data/tiny.gguf                                 tiny
    /.../models--Qwen--Qwen3-8B/snapshots/COMMIT    Qwen3-8B
    /.../registry.ollama.ai/library/llama3.2/1b     llama3.2:1b
    Qwen/Qwen3-8B with adapter ben/poet             poet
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

CREATED = "pxd create "
"""With its name, this stands for the source of a model that has a copy of the user's files."""
_ADAPTER_SEPARATOR = " with adapter "
_HUB_CACHE_DIR = re.compile(r"/.*/models--(.+)/snapshots/[^/]+")
"""A directory in the cache of Hugging Face. Captures `OWNER--REPOSITORY`."""
_HUB_CACHE_GGUF = re.compile(rf"{_HUB_CACHE_DIR.pattern}/(?:.*/)?([^/]+)\{GGUF}")
"""A GGUF file in such a directory. Also captures the file's stem."""
_OLLAMA_MANIFEST = re.compile(r"/.*/manifests(?:-v2)?/[^/]+\.[^/]+/([^/]+)/([^/]+)/([^/]+)")
"""A manifest in the store of Ollama. Captures the owner, the name and the tag."""
_GGUF_SUFFIX = re.compile(rf"(-00001-of-\d{{5}})?\{GGUF}$")
"""What the name of a GGUF file has after that of the model, also if it is in several parts."""
_QUANTIZATION = re.compile(
    r"(?:^|[.-])((?:UD-)?(?:I?Q[1-8]|TQ[12]|MXFP4|NVFP4|BF16|F16|F32)\w*)$", re.IGNORECASE
)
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


def normalize_model_name(query: str) -> str:
    """Strip the hub's address and `:latest` from a name, and turn a file's URL into a tag.

    "hf.co/ben/tiny:latest"                            -> "ben/tiny"
    "https://huggingface.co/ben/tiny/blob/main/a.gguf" -> "ben/tiny:a.gguf"
    """
    url = _HUB_URL.fullmatch(query)
    if url is None:
        return _HUB_PREFIX_OR_LATEST_TAG.sub("", query)
    file = _unquote_ascii(url["shown"] or url["path"] or "")
    return f"{url['repository']}:{file}".removesuffix(":")


def _unquote_ascii(text: str) -> str:
    """Decode only the URL escapes from %20 to %7F: "a%20b" -> "a b"."""
    return re.sub(r"%([2-7][0-9A-Fa-f])", lambda escape: chr(int(escape[1], 16)), text)


def parse_quantization(file: str) -> str:
    """Return the quantization in a GGUF file's name, such as Q4_K_M, or else the name's stem."""
    stem = _GGUF_SUFFIX.sub("", file.split("/")[-1])
    match = _QUANTIZATION.search(stem)
    return match[1] if match else stem


def is_quantization(text: str) -> bool:
    return bool(_QUANTIZATION.fullmatch(text))


def looks_like_gguf(query: str) -> bool:
    """Whether a name that is no path looks like that of a GGUF file on the hub or in Ollama."""
    return ":" in query or GGUF.removeprefix(".") in query.lower()


def is_ollama_source(source: str) -> bool:
    return bool(_OLLAMA_MANIFEST.fullmatch(source))


def is_gguf_source(source: str) -> bool:
    """Whether a model is made of a GGUF file, also of one in Ollama's store."""
    return source.endswith(GGUF) or bool(
        _OLLAMA_MANIFEST.fullmatch(source) or _TAGGED_HUB_ID.fullmatch(source)
    )


def full_name(source: str) -> str:
    """Return the name that the hub or Ollama uses for a cached model, or else the last part."""
    cache_patterns = (_HUB_CACHE_DIR, _HUB_CACHE_GGUF, _OLLAMA_MANIFEST)
    if not any(pattern.fullmatch(source) for pattern in cache_patterns):
        return shortest_unique_name(source)
    # "library" is Ollama's default owner, which it does not show.
    return "/".join(_split_name_parts(source)).removeprefix("library/")


def join_adapter(model: str, adapter: str) -> str:
    """Return the source of a model with an adapter, which is a directory or a hub id."""
    return f"{model}{_ADAPTER_SEPARATOR}{adapter}"


def split_adapter(source: str) -> tuple[str, str]:
    """Return the model and the adapter in a source; both are empty if it has no adapter."""
    model, _, adapter = source.rpartition(_ADAPTER_SEPARATOR)
    return (model, adapter) if model and "/" in adapter else ("", "")


def shortest_unique_name(source: str, taken: Collection[str] = ()) -> str:
    """Return the shortest ending of `source` that is not `taken`, ignoring case.

    "ben/tiny" is named "tiny", or "ben/tiny" if another model is already called "tiny".
    """
    taken_lower = {name.lower() for name in taken}
    parts = _split_name_parts(source)
    for num_parts in range(1, len(parts) + 1):
        name = "/".join(parts[-num_parts:])
        if name and name.lower() not in taken_lower:
            return name
    return source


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


def resolve_model_name(query: str, models: Mapping[str, str]) -> str | None:
    """Return the name of the model that `query` refers to; None if it is unknown or ambiguous.

    `models` maps names to sources. The first of these rules that matches any model decides: the
    exact name, the source, the name in any case, and the name with its owner added or left out.
    """
    query = normalize_model_name(query.rstrip("/"))
    if query in models:
        return query
    matches = [name for name, source in models.items() if is_same_source(source, query)]
    if not matches:
        matches = [name for name in models if name.lower() == query.lower()]
    if not matches:
        matches = _match_ignoring_owner(query, models)
    return matches[0] if len(matches) == 1 else None


def _match_ignoring_owner(query: str, models: Mapping[str, str]) -> list[str]:
    """Match models where only one side, the query or the model, names an owner."""
    same_basename = find_same_basename(query, models)
    if len(same_basename) > 1:
        return []
    owner, _, basename = query.lower().rpartition("/")
    if not owner:
        # "tiny" finds the hub's "ben/tiny". It does not find a directory that had to be named
        # "v2/tiny", because "tiny" may have meant another directory before.
        return [
            name
            for name, source in models.items()
            if _hub_owner(source) and shortest_unique_name(source).lower() == basename
        ]
    if "/" in owner:
        return []  # A path, not a hub id.
    # "ben/tiny" finds a local "tiny", but never the hub's "anna/tiny". Nor does it find a name that
    # Ollama or `pxd create` has given, as those have an owner if they mean one.
    return [
        name
        for name in same_basename
        if name.lower() == basename
        and not (_hub_owner(models[name]) or models[name].startswith(CREATED))
        and (owner == "library" or not is_ollama_source(models[name]))
    ]


def find_same_basename(query: str, names: Iterable[str]) -> list[str]:
    """Return the names with the same last part as `query`: "ben/tiny" finds "anna/Tiny"."""
    basename = _lower_basename(normalize_model_name(query))
    return [name for name in names if _lower_basename(name) == basename]


def find_similar_names(query: str, names: Iterable[str]) -> list[str]:
    """Return the few names most similar to `query`, ignoring owner, case and punctuation.

    For example, Ollama's `llama3.2:1b` finds Llama-3.2-1B-Instruct.
    """
    names = list(names)
    if same_basename := find_same_basename(query, names):
        return same_basename
    query = normalize_model_name(query)
    with_tag = _strip_for_matching(query[:MAX_COMPARED_CHARS])
    without_tag = _strip_for_matching(query.split(":")[0])
    scores = {name: _score_similarity(name, with_tag, without_tag) for name in names}

    best_score = max(scores.values(), default=0)
    min_score = max(MIN_SIMILARITY, best_score - MAX_GAP_TO_BEST_MATCH)
    similar = [name for name in names if scores[name] >= min_score]
    similar.sort(key=lambda name: scores[name], reverse=True)
    return similar[:MAX_SUGGESTIONS]


def _score_similarity(name: str, query: str, query_without_tag: str) -> float:
    """Return a ratio from 0 to 1, plus 1 for each form of the query that `name` contains."""
    name = _strip_for_matching(name[:MAX_COMPARED_CHARS])
    ratio = SequenceMatcher(None, query, name).ratio()
    if len(query) >= MIN_SUBSTRING_CHARS:
        # A name may go on with a size or a variant, so its beginning gets 3/4 of the weight.
        prefix_ratio = SequenceMatcher(None, query, name[: len(query)]).ratio()
        ratio = max(ratio, (ratio + 3 * prefix_ratio) / 4)
    bonus = 0
    for text in (query, query_without_tag):
        if len(text) >= MIN_SUBSTRING_CHARS and text in name:
            bonus += 1
    return ratio + bonus


def suggest_names(query: str, names: Collection[str]) -> str:
    """Return a hint for an unknown model name: the closest matches, or else what is available."""
    with_word = [name for name in names if query.lower() in re.split(r"[\W_]", name.lower())]
    if similar := find_similar_names(query, names) or with_word[:MAX_SUGGESTIONS]:
        return f"closest match: {' or '.join(similar)}"
    shown = list(names)[:MAX_LISTED]
    more = f" and {len(names) - len(shown)} more" if len(names) > len(shown) else ""
    return f"available: {', '.join(shown) or 'none'}{more}"


def _strip_for_matching(name: str) -> str:
    """Return the last part of a name in lower case, without punctuation."""
    return re.sub(r"[\W_]+", "", _lower_basename(name))


def _lower_basename(name: str) -> str:
    return name.rstrip("/").split("/")[-1].lower()


def _hub_owner(source: str) -> str:
    """Return the owner in a hub id; empty for a directory, whose files may be anybody's."""
    _, adapter = split_adapter(source)
    source = adapter or source
    parts = _split_name_parts(source)
    is_in_hub_cache = _HUB_CACHE_DIR.fullmatch(source) or _HUB_CACHE_GGUF.fullmatch(source)
    if source.startswith(("/", CREATED)) and not is_in_hub_cache:
        return ""
    return parts[0].lower() if len(parts) == 2 else ""


def _split_name_parts(source: str) -> list[str]:
    """Split a source into the parts of its name, dropping cache directories and file suffixes.

    Both "ben/tiny" and "/.../models--ben--tiny/snapshots/COMMIT" give ["ben", "tiny"].
    """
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
    return source.lstrip("/").split("/")
