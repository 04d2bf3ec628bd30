"""Says what the nodes' copies of a model have together."""

from collections.abc import Iterable, Sequence

from pxd.cluster.records import HeldModel, NodeRecord


def lacks_vision_encoder(name: str, files_digest: str, records: Iterable[NodeRecord]) -> bool:
    """Whether the nodes have all layers of a model, but none has its vision encoder.
    `--no-vision` does not fetch that."""
    held = (each for record in records for each in record.models)
    return lack_vision([e for e in held if (e.name, e.fingerprint) == (name, files_digest)])


def lack_vision(copies: Sequence[HeldModel]) -> bool:
    """The same for copies of one revision."""
    return (
        bool(copies)
        and all(each.lacks_vision for each in copies)
        and is_complete(copies[0], copies)
    )


def is_complete(model: HeldModel, copies: Iterable[HeldModel]) -> bool:
    """Whether the copies of the same revision as `model` have all its layers together."""
    same = (held for held in copies if held.fingerprint == model.fingerprint)
    reached = 0
    for start, end in sorted(run for held in same for run in held.runs):
        if start <= reached:
            reached = max(reached, end)
    return reached >= model.layers > 0
