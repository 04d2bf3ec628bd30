"""Says who can reach a node's API, and what the holder of a new key needs."""

import msgspec

from pxd.api_types.operations import NewApiKey, SharingStatus

NO_NETWORK = (
    "This machine is not connected to a network, so it has no address that others can reach."
)
NOT_SHARED_WARNING = "The API is not shared yet: the address and the link work after `pxd share`."


def describe_sharing(status: SharingStatus) -> list[str]:
    """Describe who can reach the API. The first sentence says whether it is shared, and where."""
    if not status.shared:
        return [
            "The API is not shared: only programs on this machine can reach it.",
            "That includes a local proxy. If you run one, use `pxd share --url URL`.",
        ]
    where = f" at {' and '.join(status.urls)}" if status.urls else ""
    sentences = [f"The API is shared{where}."]
    if not status.urls:
        sentences.append(NO_NETWORK)
    if not status.network:
        sentences.append("pxd itself still listens only on this machine, for the proxy.")
    if status.needs_key:
        sentences.append(
            "Every client needs a key, including programs on this machine. Your own pxd "
            "commands, `pxd open` and `pxd launch` need none."
        )
    else:
        sentences.append("No key is needed, because pxd was started with `--open`.")
    if status.http:
        sentences.append(
            f"`--http {status.http}` keeps it open. To close it, start pxd without that "
            "option; if it is saved, run `pxd config http --unset` and `pxd restart`."
        )
    return sentences


def add_connection_details(new_key: NewApiKey, status: SharingStatus) -> NewApiKey:
    """Add the API address and the chat link to a new key.

    The link has the key after a `#`. Browsers do not send that part, so the key is never logged.
    """
    if not status.urls:
        return msgspec.structs.replace(new_key, warning=NO_NETWORK)
    url = status.urls[0]
    return msgspec.structs.replace(
        new_key,
        address=f"{url}/v1",
        link=f"{url}/#key={new_key.key}",
        warning="" if status.shared else NOT_SHARED_WARNING,
    )
