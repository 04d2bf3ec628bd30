"""Checks whether the nodes' partial copies of a model add up to the whole model.

A node may store only some of a model's layers. A copy's `fingerprint` is the `files_digest` of its
revision, so copies with equal fingerprints can be combined.
"""

from collections.abc import Iterable, Sequence

from pxd.cluster.records import ModelOnDisk, NodeRecord


def lacks_vision_encoder(name: str, files_digest: str, records: Iterable[NodeRecord]) -> bool:
    """Whether the nodes have all layers of a model, but none has its vision encoder.
    `--no-vision` does not fetch that."""
    copies = (copy for record in records for copy in record.models)
    return is_complete_without_vision(
        [copy for copy in copies if (copy.name, copy.fingerprint) == (name, files_digest)]
    )


def is_complete_without_vision(copies: Sequence[ModelOnDisk]) -> bool:
    """Return whether copies of one revision have all layers, but no vision encoder."""
    return (
        bool(copies)
        and all(copy.lacks_vision for copy in copies)
        and has_all_layers(copies[0], copies)
    )


def has_all_layers(model: ModelOnDisk, copies: Iterable[ModelOnDisk]) -> bool:
    """Whether the copies of the same revision as `model` have all its layers together."""
    same_revision = (copy for copy in copies if copy.fingerprint == model.fingerprint)
    covered_until = 0
    for start, end in sorted(
        layer_range for copy in same_revision for layer_range in copy.layer_ranges
    ):
        if start <= covered_until:
            covered_until = max(covered_until, end)
    # A model whose number of layers is unknown (0) is never complete.
    return model.layers > 0 and covered_until >= model.layers
