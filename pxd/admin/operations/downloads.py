"""Retries or cancels a model's download, on whichever machines it runs."""

import msgspec

from pxd.admin.operations.find_node import NodeCallError
from pxd.bounds import Name
from pxd.cluster.model_choice import ChoiceError
from pxd.p2p.network import CallFailed, Method, Network, NetworkError
from pxd.serving.cluster_state.view import Cluster
from pxd.store.pulls import Pulls

CALL_TIMEOUT_S = 30.0


class DownloadCommand(msgspec.Struct, frozen=True):
    model: Name
    cancel: bool
    """Whether to give the download up, instead of trying it again at once."""


class _Done(msgspec.Struct, frozen=True):
    pass


COMMAND: Method[DownloadCommand, _Done] = Method("model.download", DownloadCommand, _Done)


class Downloads:
    """Methods raise `ChoiceError` and `NodeCallError`."""

    def __init__(self, network: Network, cluster: Cluster, pulls: Pulls) -> None:
        self._network = network
        self._cluster = cluster
        self._pulls = pulls
        network.serve(COMMAND, self._serve)

    async def retry(self, name: str) -> None:
        if not (nodes := self._find_downloaders(name)):
            raise ChoiceError("bad_model", f"no machine is downloading {name}")
        await self._send(nodes, DownloadCommand(name, cancel=False))

    async def cancel(self, requested: str) -> str:
        """Give up this node's pull, or else the downloads of others. Returns the model's name."""
        try:
            return await self._pulls.cancel(requested)
        except ChoiceError:
            name = self._pulls.find(requested) or requested
            others = [node for node in self._find_downloaders(name) if node != self._cluster.me]
            if not others:
                raise
        await self._send(others, DownloadCommand(name, cancel=True))
        return name

    async def cancel_everywhere(self, name: str) -> None:
        """Give up the pulls of all machines. One that downloads only for a plan has none."""
        for node in {self._cluster.me, *self._find_downloaders(name)}:
            await self._send([node], DownloadCommand(name, cancel=True), may_lack_pull=True)

    def _find_downloaders(self, name: str) -> list[str]:
        return [
            record.id
            for record in self._cluster.live_records()
            if any(download.model == name for download in record.downloads)
        ]

    async def _send(
        self, nodes: list[str], command: DownloadCommand, *, may_lack_pull: bool = False
    ) -> None:
        for node in nodes:
            try:
                await self._network.call(node, COMMAND, command, timeout=CALL_TIMEOUT_S)
            except NetworkError as error:
                if may_lack_pull and isinstance(error, CallFailed) and error.code == "bad-model":
                    continue
                message = f"{self._cluster.name_of(node)} goes on as before: {error}"
                raise NodeCallError("unreachable", message) from error

    async def _serve(self, _peer: str, command: DownloadCommand) -> _Done:
        if not command.cancel:
            self._pulls.retry(command.model)
            return _Done()
        try:
            await self._pulls.cancel(command.model)
        except ChoiceError as error:
            raise CallFailed("bad-model", str(error)) from error
        return _Done()
