"""SGLang's environment has other releases of PyTorch and transformers than all the rest."""

import pytest

from tests.support.patched_names import check


@pytest.mark.parametrize("package", ["pxd", "pxd.backends.torch", "pxd.backends.sglang"])
def test_every_patched_name_exists(package: str) -> None:
    check(f"{package}.patches")
