"""Sums up the requests that wait for a model, and names the limits that hold them back."""

from pxd.cluster.pipeline_status import Members, head_report, pipeline_status
from pxd.cluster.plans import ModelPlan
from pxd.cluster.reports import IngressQueue, RequestCounts
from pxd.views.formats import format_list


def count_requests(model: ModelPlan, members: Members) -> RequestCounts:
    ready = (line for line in model.all_pipelines if pipeline_status(line, members).is_ready)
    counts = [head_report(line, members).requests for line in ready]
    for queue in _list_ingress_queues(model, members):
        counts.append(RequestCounts(waiting=queue.num_waiting, is_overloaded=queue.is_overloaded))
    return RequestCounts(
        running=sum(count.running for count in counts),
        waiting=sum(count.waiting for count in counts),
        is_overloaded=any(count.is_overloaded for count in counts),
    )


def _list_ingress_queues(model: ModelPlan, members: Members) -> list[IngressQueue]:
    records = (member.record for member in members.values() if member.is_live)
    return [queue for record in records for queue in record.queues if queue.model == model.name]


def list_queue_remedies(model: ModelPlan, members: Members) -> list[str]:
    """Name the owner's limits. Other settings have a price, so the guide has to explain them."""
    # Guests may read the status, so it does not name the keys.
    key_limits = {queue.key_limit for queue in _list_ingress_queues(model, members)} - {0}
    remedies = [
        f"An API key has reached its limit of {limit} at once: `pxd key list`"
        for limit in sorted(key_limits)
    ]
    if not count_requests(model, members).is_overloaded:
        return remedies
    capping = set()
    for pipeline in model.pipelines:
        status = pipeline_status(pipeline, members)
        head = head_report(pipeline, members)
        if status.is_starting:
            remedies.append("Another copy of the model is loading")
        elif status.is_ready and head.requests.is_overloaded:
            limit = status.capabilities.max_requests
            records = (members[node].record for node in pipeline.nodes)
            if 0 < limit < head.load:
                capping |= {record.name for record in records if record.max_requests == limit}
    if capping:
        remedies.append(
            f"Remove the limit on {format_list(sorted(capping))}: "
            "`pxd config max-requests --unset`, then restart pxd there without `--max-requests`"
        )
    return [*remedies, "See how to serve more requests: `pxd help sharing`"]
