"""Gives each model the name that people see, and finds the model that a person or a client names.

A model's source says where its files are: a directory, a GGUF file, Ollama's manifest of one, a
Hugging Face id (with :TAG for a GGUF file), or `demo`. The source of a model with a LoRA adapter
names both.
"""

import re
from collections.abc import Collection, Iterable, Mapping
from difflib import SequenceMatcher

from pxd.settings import GGUF

MAX_NEAREST, MAX_LISTED, MAX_COMPARED, MIN_PART = 3, 8, 128, 3
MIN_LIKENESS, MAX_WORSE = 0.65, 0.5
"""Likeness is from 0 to 1, and 1 more for each contained part. Names that are much worse than the
best are left out."""

_WITH_ADAPTER = " with adapter "
_SNAPSHOT = re.compile(r"/.*/models--(.+)/snapshots/[^/]+")
"""A directory in the cache of Hugging Face."""
_GGUF = re.compile(rf"{_SNAPSHOT.pattern}/(?:.*/)?([^/]+)\{GGUF}")
_OLLAMA = re.compile(r"/.*/manifests/[^/]+\.[^/]+/([^/]+)/([^/]+)/([^/]+)")
"""A manifest in the store of Ollama."""
_FILE_END = re.compile(rf"(-00001-of-\d{{5}})?\{GGUF}$")
"""What the name of a GGUF file has after that of the model, also if it is in several parts."""
_QUANTIZATION = re.compile(
    r"(?:^|[.-])((?:UD-)?(?:I?Q[1-8]|TQ[12]|MXFP4|NVFP4|BF16|F16|F32)\w*)$", re.IGNORECASE
)
_STORED = re.compile(r"(/.*/models/.+)-[0-9a-f]{16}")
"""A directory in which pxd keeps a model from other nodes."""
_HUB = re.compile(r"^(https?://)?(hf\.co|huggingface\.co)/|:latest$")
"""The prefix that Ollama's clients give a model of the hub, and the default tag."""
_WEB_ADDRESS = re.compile(
    r"(?:https?://)?(?:hf\.co|huggingface\.co)/(?P<repository>[\w.-]+/[\w.-]+)"
    r"(?:/(?:blob|resolve|tree)/main(?:/(?P<path>[^?#]+?))?)?/?"
    r"(?:\?show_file_info=(?P<shown>[^&#]+).*|[?#].*)?"
)
_TAGGED = re.compile(r"[\w.-]+/[\w.-]+:.+")


def without_affixes(asked: str) -> str:
    """A model's name as Ollama's clients or a browser write it, without what pxd need not know."""
    if address := _WEB_ADDRESS.fullmatch(asked):
        file = address["shown"] or address["path"] or ""
        file = re.sub(r"%([2-7][0-9A-Fa-f])", lambda escape: chr(int(escape[1], 16)), file)
        return f"{address['repository']}:{file}".removesuffix(":")
    return _HUB.sub("", asked)


def quantization_of(file: str) -> str:
    """The part of a GGUF file's name that people choose it by, such as Q4_K_M, or all of it."""
    stem = _FILE_END.sub("", file.rpartition("/")[2])
    found = _QUANTIZATION.search(stem)
    return found[1] if found else stem


def is_quantization(text: str) -> bool:
    return bool(_QUANTIZATION.fullmatch(text))


def may_be_gguf(asked: str) -> bool:
    """Whether a name that is no path looks like that of a GGUF file on the hub or in Ollama."""
    return ":" in asked or GGUF[1:] in asked.lower()


def is_gguf_source(source: str) -> bool:
    """Whether a model is made of a GGUF file, also of one in Ollama's store."""
    return source.endswith(GGUF) or bool(_OLLAMA.fullmatch(source) or _TAGGED.fullmatch(source))


def gguf_commit(source: str) -> str:
    """The commit of a GGUF file in the cache of Hugging Face; empty for any other source."""
    is_cached = _GGUF.fullmatch(source)
    return source.rpartition("/snapshots/")[2].partition("/")[0][:40] if is_cached else ""


def full_name(source: str) -> str:
    """What the hub's client and Ollama call a file in their stores; for others, the last part."""
    stored = any(form.fullmatch(source) for form in (_SNAPSHOT, _GGUF, _OLLAMA))
    return "/".join(_parts(source)).removeprefix("library/") if stored else name_for(source)


def with_adapter(model: str, adapter: str) -> str:
    """The source of a model with an adapter, which is a directory or a hub id."""
    return f"{model}{_WITH_ADAPTER}{adapter}"


def split_adapter(source: str) -> tuple[str, str]:
    """The model and the adapter in a source; both are empty if it has no adapter."""
    model, _, adapter = source.rpartition(_WITH_ADAPTER)
    return (model, adapter) if model and "/" in adapter else ("", "")


def name_for(source: str, taken: Collection[str] = ()) -> str:
    """The last part of a source, with as many parts before it as tell it apart from the names that
    are `taken`."""
    lower = {name.lower() for name in taken}
    parts = _parts(source)
    names = ("/".join(parts[-count:]) for count in range(1, len(parts) + 1))
    return next((name for name in names if name and name.lower() not in lower), source)


def is_same_source(one: str, other: str) -> bool:
    """The case of a hub id does not matter; that of a path does."""
    (model, adapter), (other_model, other_adapter) = split_adapter(one), split_adapter(other)
    if adapter and other_adapter:
        return is_same_source(model, other_model) and is_same_source(adapter, other_adapter)
    one, other = (full_name(each) if _GGUF.fullmatch(each) else each for each in (one, other))
    return one == other or ("/" not in (one[:1], other[:1]) and one.lower() == other.lower())


def called(asked: str, models: Mapping[str, str]) -> str | None:
    """Find the one model that `asked` means, among names with their sources.

    The case does not matter, nor does Ollama's `:latest`. The owner may be given or left out, but
    another owner's model is another model. A directory that needs more than its last part to be
    told apart is never found by that part alone: it may have meant another model before.
    """
    wanted = without_affixes(asked.rstrip("/"))
    if wanted in models:
        return wanted
    found = [name for name, source in models.items() if is_same_source(source, wanted)]
    found = found or [name for name in models if name.lower() == wanted.lower()]
    owner, _, last = wanted.lower().rpartition("/")
    if not owner and not found and len(may_mean(wanted, models)) < 2:
        from_hub = (name for name, source in models.items() if _owner(source))
        found = [name for name in from_hub if name_for(models[name]).lower() == last]
    if owner and "/" not in owner and not found:
        alike = may_mean(wanted, models)
        found = [name for name in alike if name.lower() == last and not _owner(models[name])]
        found = found if len(alike) == 1 else []
    return found[0] if len(found) == 1 else None


def may_mean(asked: str, names: Iterable[str]) -> list[str]:
    """The names that end like `asked`."""
    return [name for name in names if _last(name) == _last(without_affixes(asked))]


def nearest(asked: str, names: Iterable[str]) -> list[str]:
    """The few names that are most like `asked`, whatever their owner, case and punctuation: to
    Ollama's `llama3.2:1b`, Llama-3.2-1B-Instruct is near."""
    if alike := may_mean(asked, names := list(names)):
        return alike
    wanted = _letters(without_affixes(asked)[:MAX_COMPARED])
    family = _letters(without_affixes(asked).partition(":")[0])

    def likeness(name: str) -> float:
        own = _letters(name[:MAX_COMPARED])
        whole, start = (SequenceMatcher(None, wanted, b).ratio() for b in (own, own[: len(wanted)]))
        # A name may go on with a size, a variant or a quantisation.
        contained = [len(part) >= MIN_PART and part in own for part in (wanted, family)]
        return max(whole, (whole + 3 * start) / 4 if len(wanted) >= MIN_PART else 0) + sum(
            contained
        )

    scores = {name: likeness(name) for name in names}
    least = max(MIN_LIKENESS, max(scores.values(), default=0) - MAX_WORSE)
    near = (name for name in names if scores[name] >= least)
    return sorted(near, key=lambda name: -scores[name])[:MAX_NEAREST]


def others(asked: str, names: Collection[str]) -> str:
    """Say which of `names` may have been meant by `asked`, which is none of them."""
    if alike := nearest(asked, names):
        return f"closest match: {' or '.join(alike)}"
    shown = list(names)[:MAX_LISTED]
    more = f" and {len(names) - len(shown)} more" if len(names) > len(shown) else ""
    return f"available: {', '.join(shown) or 'none'}{more}"


def _letters(name: str) -> str:
    return re.sub(r"[\W_]+", "", _last(name))


def _last(name: str) -> str:
    return name.rstrip("/").rpartition("/")[2].lower()


def _owner(source: str) -> str:
    """The owner in a hub id; empty for a directory, whose files may be anybody's."""
    source = split_adapter(source)[1] or source
    parts = _parts(source)
    from_hub = _SNAPSHOT.fullmatch(source) or _GGUF.fullmatch(source)
    known = len(parts) == 2 and (source[:1] != "/" or from_hub)
    return parts[0].lower() if known else ""


def _parts(source: str) -> list[str]:
    source = split_adapter(source)[1] or source
    if found := _GGUF.fullmatch(source):
        owner, _, name = found[1].partition("--")
        return [owner, f"{name}:{quantization_of(found[2] + GGUF)}"]
    if _TAGGED.fullmatch(source):
        return source.split("/", 1)
    if found := _OLLAMA.fullmatch(source):
        owner, name, version = found.groups()
        return [owner, without_affixes(f"{name}:{version}")]
    source = _FILE_END.sub("", source.rstrip("/"))
    if found := _SNAPSHOT.fullmatch(source):
        return found[1].split("--")
    if found := _STORED.fullmatch(source):
        source = found[1]
    return source.lstrip("/").split("/")
