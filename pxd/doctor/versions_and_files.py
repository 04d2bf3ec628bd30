"""Checks that all nodes run the same pxd, and have the same files of each model."""

from collections import defaultdict
from collections.abc import Mapping

from packaging.version import InvalidVersion, Version

from pxd.doctor import findings
from pxd.doctor.facts import Facts
from pxd.doctor.findings import Finding
from pxd.models.errors import ModelError
from pxd.models.hub import hugging_face
from pxd.views import formats


def check_versions(facts: Facts) -> list[Finding]:
    names_by_version = defaultdict(list, {facts.own_record.pxd: ["this node"]})
    for peer in facts.live_peers:
        names_by_version[peer.record.pxd or "unknown"].append(peer.name)
    if len(names_by_version) == 1:
        suffix = f" on {len(facts.live_peers) + 1} nodes" if facts.live_peers else ""
        return [findings.ok("version", f"pxd {facts.own_record.pxd}{suffix}")]
    newest = max(names_by_version, key=_parse_version)
    text = ", ".join(
        f"{formats.format_list(names)} with pxd {version}"
        for version, names in names_by_version.items()
    )
    outdated = []
    for version, names in names_by_version.items():
        if version != newest:
            outdated += names
    behind = formats.format_list(outdated)
    return [findings.warning("version", text, f"update {behind} to pxd {newest}")]


def _parse_version(version: str) -> Version:
    """Parse a version. An invalid one counts as the oldest."""
    try:
        return Version(version)
    except InvalidVersion:
        return Version("0.dev0")


def check_models(facts: Facts) -> list[Finding]:
    """Compare models of the same name by the fingerprints in the records."""
    holders_by_model: dict[str, dict[str, list[str]]] = defaultdict(lambda: defaultdict(list))
    records = [
        ("this node", facts.own_record),
        *((peer.name, peer.record) for peer in facts.live_peers),
    ]
    for name, record in records:
        for model in record.models:
            if model.fingerprint:
                holders_by_model[model.name][model.fingerprint].append(name)
    results = []
    for model_name, revisions in sorted(holders_by_model.items()):
        if len(revisions) == 1:
            [holders] = revisions.values()
            text = f"same revision of {model_name} on {formats.format_list(holders)}"
            results.append(findings.ok("model-files", text))
            continue
        text = f"the files of {model_name} differ between nodes, which cannot serve it together"
        remedy = f"copy the same files to all nodes, then `pxd pin {model_name}`"
        details = tuple(
            f"{fingerprint[:12]}: {formats.format_list(names)}"
            for fingerprint, names in revisions.items()
        )
        results.append(findings.warning("model-files", text, remedy, details))
    return results


def check_files(facts: Facts, sources: Mapping[str, str]) -> list[Finding]:
    """Check whether this machine can get the files of models, given by name and source.

    Blocks, so run it in a worker thread. It does not contact the hub.
    """
    results = []
    for name, source in sources.items():
        holders = [peer.name for peer in facts.live_peers if peer.record.can_send_model(name)]
        try:
            if hugging_face.find_cached_directory(source) is not None:
                continue
            text = f"nothing of {name} has been downloaded from Hugging Face to this machine yet"
        except ModelError as error:
            # The source is neither a hub id nor a usable directory here.
            if facts.own_record.can_send_model(name):
                continue  # a GGUF file, or a copy that was made here
            if not holders:
                remedy = (
                    "put the model there on at least one node, or choose one by its Hugging "
                    "Face ID: `pxd pin M`"
                )
                results.append(findings.problem("model-files", str(error), remedy))
                continue
        if holders:
            text = f"this node gets its files of {name} from {formats.format_list(holders)}"
        results.append(findings.note("model-files", text))
    return results
