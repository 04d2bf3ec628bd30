from collections.abc import Iterator

import pytest

from pxd.executors.backends import KINDS
from pxd.executors.executor_choice import installed_kinds
from tests.executors import toy


@pytest.fixture(scope="module", params=[*installed_kinds(), "toy"])
def kind(request: pytest.FixtureRequest) -> Iterator[str]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(KINDS, "toy", toy.KIND)
        yield request.param
