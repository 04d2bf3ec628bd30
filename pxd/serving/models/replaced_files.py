"""Decides when new files of a served model replace the old ones."""

from collections import defaultdict

from pxd.cluster.pipeline_status import Members
from pxd.cluster.records import HeldModel


def revisions(members: Members) -> dict[str, str]:
    """The digest of the files that a user has chosen for each name: all nodes with a directory of
    the model have these files, and one of them has since restarted or was asked to serve it."""
    directories: defaultdict[str, list[HeldModel]] = defaultdict(list)
    for held in (each for m in members.values() if m.live for each in m.record.models):
        if held.origin != "copy" and held.fingerprint:
            directories[held.name].append(held)
    return {
        name: copies[0].fingerprint
        for name, copies in directories.items()
        if len({each.fingerprint for each in copies}) == 1
        and any(each.origin == "chosen" for each in copies)
    }
