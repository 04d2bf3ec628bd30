"""A path that cannot be read is not called missing."""

import pytest

from pxd.cli.commands.chat.user_message import read_image
from pxd.cli.commands.models.options import resolve_model_source
from pxd.cli.options import UsageError
from pxd.models.errors import ModelError
from pxd.store.importers.local import list_files


@pytest.fixture
def closed(tmp_path):
    """A folder that even root cannot enter."""
    (tmp_path / "closed").symlink_to("closed")
    return tmp_path / "closed"


def test_an_unreadable_path_is_named_with_the_cause(closed):
    with pytest.raises(UsageError, match=r"cannot read .*levels of symbolic"):
        resolve_model_source(f"{closed}/model.gguf")
    with pytest.raises(UsageError, match=r"cannot read .*levels of symbolic"):
        read_image(f"{closed}/cat.png")
    with pytest.raises(ModelError, match=r"cannot read .*levels of symbolic"):
        list_files(closed / "model")


def test_a_missing_path_is_called_missing(tmp_path):
    with pytest.raises(UsageError, match="no such directory"):
        resolve_model_source(f"{tmp_path}/none/model.gguf")
