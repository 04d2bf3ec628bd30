import pytest

from pxd.worker.sampling.array_ops import ArrayOps
from pxd.worker.sampling.numpy_ops import NumpyOps


@pytest.fixture(scope="module", params=["numpy", "torch", "torch as a GPU", "mlx"])
def ops(request: pytest.FixtureRequest) -> ArrayOps:
    if request.param.startswith("torch"):
        device = pytest.importorskip("torch").device("cpu")
        from pxd.backends.torch.ops import TorchOps

        ops = TorchOps(device)
        ops.on_cpu = request.param == "torch"
        return ops
    if request.param == "mlx":
        pytest.importorskip("mlx.core")
        from pxd.backends.mlx.ops import MlxOps

        return MlxOps()
    return NumpyOps()
