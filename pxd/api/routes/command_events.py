"""Words what a command has changed, where no replicated state shows that.

Each function takes a command's result. It returns the rest of a sentence that begins with the
author, or nothing if nothing has changed: such commands must not push real changes out of the log.
"""

from pxd.api_types.operations import DrainResult, ModelChoiceResult
from pxd.api_types.stored import RemovedModel
from pxd.api_types.usage import RequestList, RequestView
from pxd.views.formats import format_list, pluralize


def describe_cancellation(result: RequestView | RequestList) -> str:
    if isinstance(result, RequestView):
        return f"cancelled the request {result.id}" + (f" of {result.key}" if result.key else "")
    if not result.requests:
        return ""
    return f"cancelled {pluralize(len(result.requests), 'request')} of {result.requests[0].key}"


def describe_drain(result: DrainResult) -> str:
    name = result.node.name or result.node.id
    if not result.changed:
        return ""
    if not result.drained:
        return f"resumed {name}"
    return f"drained {name}" + (" by force" if result.forced else "")


def describe_unload(result: ModelChoiceResult) -> str:
    return f"unloaded {result.model}" if result.changed else ""


def describe_model_removal(result: RemovedModel) -> str:
    if result.variant_of:
        return ""  # The change of the settings makes an event.
    if not result.is_kept:
        return f"removed {result.model}"
    machines = format_list(copy.name for copy in result.copies if copy.freed)
    return machines and f"removed {result.model} from {machines}"
