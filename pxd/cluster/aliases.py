"""Defines a model's further names. All members replicate one `AliasEntry` for each.

A *plain alias* is only another spelling of its model, or of a variant. A *variant* also has its own
defaults for requests. Those that `pxd set` can change are in the table of settings, under the
variant's name, and `Variant` has the rest. Whatever decides a load belongs to the model.

A model that `pxd create` has made keeps its `Variant` in an entry that points to the model itself.
"""

from collections.abc import Iterable
from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from pxd.bounds import Count, Name
from pxd.cluster.model_names import normalize_model_name

MAX_ALIASES = 256
MAX_PRESET_MESSAGES = 256
MAX_VARIANT_CHARS = 200_000
"""The limit for each text of a variant."""

_NAME_PART = r"[A-Za-z0-9][A-Za-z0-9_.:+@-]{0,95}"
ALIAS_PATTERN = rf"\A{_NAME_PART}\Z"
VARIANT_PATTERN = rf"\A({_NAME_PART}/)?{_NAME_PART}\Z"
"""As in Ollama, a variant's name may begin with its owner's."""

_Text = Annotated[str, Meta(max_length=MAX_VARIANT_CHARS)]
_Digest = Annotated[str, Meta(pattern=r"\A[0-9a-f]{0,64}\Z")]


class PresetMessage(msgspec.Struct, frozen=True):
    """A message that precedes every chat, such as an example."""

    role: Literal["system", "developer", "user", "assistant", "tool"]
    content: str


PresetMessages = Annotated[tuple[PresetMessage, ...], Meta(max_length=MAX_PRESET_MESSAGES)]


class OllamaOrigin(msgspec.Struct, frozen=True, kw_only=True):
    """The defaults for requests of a GGUF model, in place of those of the files that serve it."""

    generation_config: _Text
    manifest: Name = ""
    """Where they are from. This and the next two are only in tables of `migrate_variants`."""
    digest: _Digest = ""
    """The SHA-256 of the manifest."""
    node: Name = ""
    """The machine that has the manifest."""


class Variant(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """None leaves a value to the Modelfile of the model, or of `ollama`."""

    messages: PresetMessages | None = None
    seed: Annotated[int, Meta(ge=-1, le=(1 << 63) - 1)] | None = None
    """-1 asks for a random one."""
    license: _Text = ""
    ollama: OllamaOrigin | None = None
    is_private: bool = False
    """Only `migrate_variants` reads this."""

    def over(self, base: "Variant") -> "Variant":
        """Return these defaults, with those of `base` for the rest."""
        return Variant(
            messages=base.messages if self.messages is None else self.messages,
            seed=base.seed if self.seed is None else self.seed,
            license=self.license or base.license,
            ollama=self.ollama or base.ollama,
        )


class AliasEntry(msgspec.Struct, frozen=True, omit_defaults=True):
    stamp: Count
    name: Annotated[str, Meta(pattern=VARIANT_PATTERN)]
    model: Name
    """Empty once the alias is removed."""
    variant: Variant | None = None
    """None for a plain alias."""

    @property
    def key(self) -> str:
        return _normalize(self.name)

    @property
    def holds_model_defaults(self) -> bool:
        """Whether it is no further name, and only keeps the defaults of the model of its name."""
        return self.model == self.name

    @property
    def retention_priority(self) -> tuple[bool, int]:
        return bool(self.model), self.stamp

    def merge(self, other: "AliasEntry") -> "AliasEntry":
        return max(self, other, key=AliasEntry._precedence)

    def _precedence(self) -> tuple[int, str, str, bytes]:
        return self.stamp, self.name, self.model, msgspec.msgpack.encode(self.variant)


def find_spelling(name: str, aliases: Iterable[str]) -> str | None:
    """Return the one of `aliases` that `name` means. Case, `hf.co/` and `:latest` do not matter."""
    key = _normalize(normalize_model_name(name))
    return next((alias for alias in aliases if _normalize(alias) == key), None)


def _normalize(alias: str) -> str:
    return alias.lower().removesuffix(":latest")
