"""The collective that stands for NCCL, with Gloo on the CPU."""

from concurrent.futures import ThreadPoolExecutor

import pytest

pytest.importorskip("torch")

import torch

from pxd.executors.protocol import ExecutorError
from pxd.executors.sglang.nccl import NcclCollective, all_reduce_tensor, nccl_environment
from pxd.executors.tensor_parallel.socket_collective import SocketCollective
from pxd.p2p.group_link import OpenLink
from pxd.wire import LinkEnd, LinkPeer, LinkSpec
from tests.executors.tensor_parallel.loopback_group import on_loopback

CPU = torch.device("cpu")


def test_all_ranks_get_the_sum_in_their_dtype() -> None:
    own = torch.arange(3 * 2 * 5).view(3, 2, 5).bfloat16()

    def rank(opened: OpenLink) -> tuple[NcclCollective, torch.Tensor]:
        link = SocketCollective(*opened, timeout=30)
        try:
            collective = NcclCollective("nccl", opened.spec, link, CPU)
            return collective, all_reduce_tensor(collective, own[opened.spec.rank].T)
        finally:
            link.close()

    with ThreadPoolExecutor(3) as pool:
        for _, total in list(pool.map(rank, on_loopback(3))):
            torch.testing.assert_close(total, own.sum(0).T, rtol=0, atol=0)


def test_an_untrusted_link_is_refused() -> None:
    spec = LinkSpec(0, b"", b"", (LinkPeer(1),))
    with pytest.raises(ExecutorError, match="both ends trust"):
        NcclCollective("nccl", spec, None, CPU)  # type: ignore[arg-type]


def test_nccl_keeps_to_the_trusted_link() -> None:
    local, rdma = LinkEnd(host="127.0.0.1"), LinkEnd(interface="eth1", rdma_device="mlx5_1")
    assert nccl_environment([local]) == {"NCCL_SOCKET_IFNAME": "=lo", "NCCL_IB_DISABLE": "1"}
    assert nccl_environment([rdma])["NCCL_IB_HCA"] == "=mlx5_1"
