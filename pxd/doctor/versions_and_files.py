"""Checks that all nodes run the same pxd, and have the same files of each model."""

import shlex
from collections import defaultdict
from collections.abc import Mapping

from packaging.version import InvalidVersion, Version

from pxd.doctor import findings
from pxd.doctor.facts import Facts
from pxd.doctor.findings import Finding
from pxd.store.core.manifest import is_hub_id
from pxd.views import formats


def check_versions(facts: Facts) -> list[Finding]:
    if facts.status.outdated:
        return [
            findings.problem("version", f"{machine.name} {machine.problem}", machine.remedy)
            for machine in facts.status.outdated
        ]
    names_by_version = defaultdict(list, {facts.own_record.pxd: ["this machine"]})
    for peer in facts.live_peers:
        names_by_version[peer.record.pxd or "unknown"].append(peer.name)
    if len(names_by_version) == 1:
        suffix = f" on {len(facts.live_peers) + 1} machines" if facts.live_peers else ""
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
    return [findings.warning("version", text, f"run `pxd update` on {behind}")]


def _parse_version(version: str) -> Version:
    """Parse a version. An invalid one counts as the oldest."""
    try:
        return Version(version)
    except InvalidVersion:
        return Version("0.dev0")


def check_models(facts: Facts) -> list[Finding]:
    """Compare models of the same name by the revisions in the records."""
    holders_by_model: dict[str, dict[str, list[str]]] = defaultdict(lambda: defaultdict(list))
    records = [
        ("this machine", facts.own_record),
        *((peer.name, peer.record) for peer in facts.live_peers),
    ]
    for name, record in records:
        # During an update a name has two revisions, and the served one comes first.
        for model in {model.name: model for model in reversed(record.models)}.values():
            if model.revision:
                holders_by_model[model.name][model.revision].append(name)
    results = []
    for model_name, revisions in sorted(holders_by_model.items()):
        if len(revisions) == 1:
            [holders] = revisions.values()
            text = f"same revision of {model_name} on {formats.format_list(holders)}"
            results.append(findings.ok("model-files", text))
            continue
        text = f"the files of {model_name} differ between machines, which cannot serve it together"
        remedy = f"start all machines, then `pxd pull {shlex.quote(model_name)}`"
        details = tuple(
            f"{revision[:12]}: {formats.format_list(names)}"
            for revision, names in revisions.items()
        )
        results.append(findings.warning("model-files", text, remedy, details))
    return results


def check_files(facts: Facts, sources: Mapping[str, str]) -> list[Finding]:
    """Check whether this machine can get the files of models, given by name and source."""
    results = []
    for name, source in sources.items():
        if any(model.name == name and model.layer_ranges for model in facts.own_record.models):
            continue
        if holders := [peer.name for peer in facts.live_peers if peer.record.can_send_model(name)]:
            text = f"this machine gets its files of {name} from {formats.format_list(holders)}"
            results.append(findings.note("model-files", text))
        elif is_hub_id(source.partition(":")[0]):
            text = f"nothing of {name} has been downloaded from Hugging Face to this machine yet"
            results.append(findings.note("model-files", text))
        else:
            text = f"no online machine has the files of {name}"
            remedy = f"start the machine that has them, or `pxd pull {shlex.quote(source)}`"
            results.append(findings.problem("model-files", text, remedy))
    return results
