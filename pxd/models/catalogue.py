"""Lists well-known models with their short names and strengths.

catalogue.json lists them, the most capable first, each with the fields of its repository's
config.json from which its size and speed follow. So nothing is fetched to compare them.
`python -m scripts.catalogue` writes these fields.
"""

from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Any

import msgspec

from pxd.cluster.model_names import called


class CatalogueEntry(msgspec.Struct, frozen=True):
    name: str
    """As Ollama's users write it: qwen3:8b."""
    repository: str
    """On the Hugging Face hub."""
    good_at: str
    config: dict[str, Any]


@cache
def catalogue() -> tuple[CatalogueEntry, ...]:
    path = Path(__file__).with_name("catalogue.json")
    return msgspec.json.decode(path.read_bytes(), type=tuple[CatalogueEntry, ...])


def repository_of(name: str) -> str:
    """The hub's repository that a short name means; any other name stays as it is."""
    return next((known.repository for known in catalogue() if known.name == name), name)


def asked_for(name: str, models: Mapping[str, str]) -> str | None:
    """Like `called`, but a model may also have been asked for by its short name."""
    return called(name, models) or called(repository_of(name), models)
