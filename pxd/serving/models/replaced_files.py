"""Decides when new files of a served model replace the old ones."""

from pxd.cluster.pipeline_status import Members
from pxd.cluster.plans import ModelPlan


def are_replaced(model: ModelPlan, members: Members) -> bool:
    """Whether a user deliberately replaced the files of a served model: all nodes with a directory
    of the model have the same new files, and one of them has since restarted or was asked to serve
    the model."""
    own_models = [
        each
        for member in members.values()
        if member.live
        for each in member.record.models
        if each.name == model.name and each.origin != "copy" and each.fingerprint
    ]
    digests = {each.fingerprint for each in own_models}
    chosen = any(each.origin == "chosen" for each in own_models)
    return (
        chosen
        and bool(model.files_digest)
        and len(digests) == 1
        and model.files_digest not in digests
    )
