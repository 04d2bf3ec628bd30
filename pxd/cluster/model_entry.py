"""Defines what a model's name points to. All members replicate one `ModelEntry` for each name."""

from collections.abc import Iterable
from enum import IntEnum
from typing import Annotated

import msgspec
from msgspec.structs import replace

from pxd.bounds import Count, Identifier, Name, Reason
from pxd.cluster.model_names import CREATED, is_ollama_source

MAX_SHARES = 256
MAX_CLAIMS = 32

Revision = Annotated[str, msgspec.Meta(pattern=r"\A[\w-]{0,64}\Z")]
"""The digest of a model's list of files; empty if it is not known."""


class Phase(IntEnum):
    """How far the last pull is. It only moves forward, so where two nodes differ, the later phase
    wins. `DONE` beats `FAILED`, because the old files may be gone."""

    FETCHING = 0
    TESTING = 1
    FAILED = 2
    DONE = 3


class Share(msgspec.Struct, frozen=True, array_like=True, order=True):
    """The layers [start, end) of an update that one node fetches."""

    node: Identifier
    start: Count
    end: Count


class Claim(msgspec.Struct, frozen=True, array_like=True, order=True):
    """The last pull or pin of a name on one node."""

    stamp: Count
    node: Identifier


class ModelEntry(msgspec.Struct, frozen=True, order=True, kw_only=True):
    """Only commands change `stamp`, so no step that a node takes by itself can undo one."""

    stamp: Count
    phase: Phase = Phase.DONE
    name: Name
    source: Name = ""
    """The path or hub id that a pull looks at again; empty if `pxd create` has copied the files."""
    lineage: Count = 0
    """When the name was first pulled. Machines that were apart may have given one name to
    different models, and neither replaces the files of the other."""
    current: Revision = ""
    """Empty once the model is removed."""
    next: Revision = ""
    """An update, which becomes `current` once it has passed the self-test."""
    shares: Annotated[tuple[Share, ...], msgspec.Meta(max_length=MAX_SHARES)] = ()
    failure: Reason = ""
    """Why the update has `FAILED`."""
    reused_at: Count = 0
    """When the name, after a removal, last went to a model from another source."""
    claims: Annotated[tuple[Claim, ...], msgspec.Meta(max_length=MAX_CLAIMS)] = ()
    """A version vector. A removal undoes only the pulls and pins that it knew of."""
    is_private: bool = False
    """Whether it is a model of Ollama that the owner's apps have used, and nobody has pulled."""
    weights: Revision = ""
    """The `Manifest.weights` of `pulled`; empty until a node has noted that."""

    @property
    def shown_source(self) -> str:
        return self.source or CREATED + self.name

    @property
    def has_modelfile(self) -> bool:
        """Whether it is from Ollama or `pxd create`, where many names have the same weights."""
        return not self.source or is_ollama_source(self.source)

    @property
    def model_id(self) -> int:
        """Tells apart the models that have had this name. Updates do not change it."""
        return self.reused_at or self.lineage

    @property
    def is_replacing(self) -> bool:
        """Whether an update is arriving for which the old files were given up."""
        return self.phase == Phase.FETCHING and not self.next

    @property
    def served(self) -> str:
        """The revision that plans use."""
        return self.next if self.phase == Phase.TESTING else self.current

    @property
    def pulled(self) -> str:
        """The revision that the last pull asked for."""
        return self.next or self.current

    @property
    def revisions(self) -> tuple[str, ...]:
        """The revisions that the name points to, the served one first."""
        return tuple(dict.fromkeys(filter(None, (self.served, self.current, self.next))))

    @property
    def key(self) -> str:
        return self.name

    @property
    def retention_priority(self) -> tuple[bool, int]:
        return bool(self.current), self.stamp

    def merge(self, other: "ModelEntry") -> "ModelEntry":
        earlier, later = sorted((self, other))
        claims = _latest_claims((*self.claims, *other.claims))
        if earlier.current and claims != later.claims:
            if not later.current:
                return replace(earlier, claims=claims)
            if later.lineage == earlier.lineage and later.model_id != earlier.model_id:
                # One of them has reused the name. In a new lineage, it replaces no other files.
                later = replace(later, lineage=later.stamp, reused_at=later.model_id)
        return replace(later, claims=claims)

    def with_claim(self, node: str, stamp: int) -> "ModelEntry":
        """Return the entry after a pull or pin on `node`."""
        return replace(self, claims=_latest_claims((*self.claims, Claim(stamp, node))))


def _latest_claims(claims: Iterable[Claim]) -> tuple[Claim, ...]:
    by_node = {claim.node: claim for claim in sorted(claims)}
    return tuple(sorted(by_node.values())[-MAX_CLAIMS:])
