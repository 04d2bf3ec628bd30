import pytest

from pxd.executors.sampling.array_ops import ArrayOps
from pxd.executors.sampling.numpy_ops import NumpyOps


@pytest.fixture(scope="module", params=["numpy", "torch", "torch as a GPU", "mlx"])
def ops(request: pytest.FixtureRequest) -> ArrayOps:
    if request.param.startswith("torch"):
        device = pytest.importorskip("torch").device("cpu")
        from pxd.executors.torch.ops import TorchOps

        ops = TorchOps(device)
        ops.on_cpu = request.param == "torch"
        return ops
    if request.param == "mlx":
        pytest.importorskip("mlx.core")
        from pxd.executors.mlx.ops import MlxOps

        return MlxOps()
    return NumpyOps()
