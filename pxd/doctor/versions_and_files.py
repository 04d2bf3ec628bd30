"""Checks that all nodes run the same pxd, and have the same files of each model."""

from collections import defaultdict
from collections.abc import Mapping

from packaging.version import InvalidVersion, Version

from pxd.doctor import findings
from pxd.doctor.facts import Facts
from pxd.doctor.findings import Finding
from pxd.models import hugging_face
from pxd.models.errors import ModelError
from pxd.views import formats


def versions(facts: Facts) -> list[Finding]:
    nodes = defaultdict(list, {facts.own.pxd: ["this node"]})
    for peer in facts.live:
        nodes[peer.record.pxd or "unknown"].append(peer.name)
    if len(nodes) == 1:
        whom = f" on {len(facts.live) + 1} nodes" if facts.live else ""
        return [findings.ok("version", f"pxd {facts.own.pxd}{whom}")]
    newest = max(nodes, key=_parsed)
    text = ", ".join(f"{formats.listed(names)} with pxd {v}" for v, names in nodes.items())
    behind = formats.listed(name for v, names in nodes.items() if v != newest for name in names)
    return [findings.warning("version", text, f"update {behind} to pxd {newest}")]


def _parsed(version: str) -> Version:
    """A version that cannot be parsed counts as the oldest."""
    try:
        return Version(version)
    except InvalidVersion:
        return Version("0.dev0")


def models(facts: Facts) -> list[Finding]:
    """Compare models of the same name by the fingerprints in the records."""
    held: dict[str, dict[str, list[str]]] = defaultdict(lambda: defaultdict(list))
    records = [("this node", facts.own), *((peer.name, peer.record) for peer in facts.live)]
    for name, record in records:
        for model in record.models:
            if model.fingerprint:
                held[model.name][model.fingerprint].append(name)
    found = []
    for model_name, revisions in sorted(held.items()):
        if len(revisions) == 1:
            [holders] = revisions.values()
            text = f"same revision of {model_name} on {formats.listed(holders)}"
            found.append(findings.ok("model-files", text))
            continue
        text = f"the files of {model_name} differ between nodes, which cannot serve it together"
        remedy = f"copy the same files to all nodes, then `pxd pin {model_name}`"
        details = tuple(
            f"{fingerprint[:12]}: {formats.listed(on)}" for fingerprint, on in revisions.items()
        )
        found.append(findings.warning("model-files", text, remedy, details))
    return found


def files(facts: Facts, sources: Mapping[str, str]) -> list[Finding]:
    """Check whether this machine can get the files of models, given by name and source.

    Blocks, so run it in a worker thread. It does not contact the hub.
    """
    found = []
    for name, source in sources.items():
        holders = [peer.name for peer in facts.live if peer.record.offers(name)]
        try:
            if hugging_face.cached_directory(source) is not None:
                continue
            text = f"nothing of {name} has been downloaded from Hugging Face to this machine yet"
        except ModelError as error:
            if facts.own.offers(name):
                continue  # a GGUF file, or a copy that was made here
            if not holders:
                remedy = (
                    "put the model there on at least one node, or choose one by its Hugging "
                    "Face ID: `pxd pin M`"
                )
                found.append(findings.problem("model-files", str(error), remedy))
                continue
        if holders:
            text = f"this node gets its files of {name} from {formats.listed(holders)}"
        found.append(findings.note("model-files", text))
    return found
