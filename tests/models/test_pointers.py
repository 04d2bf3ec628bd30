"""What `git clone` leaves in place of large files is named as such."""

from pathlib import Path

import pytest

from pxd.models.describe import describe_files
from pxd.models.errors import ModelError
from tests.models.lfs_pointer import POINTER

from .files import model_shapes, write_sharded


@pytest.mark.parametrize(
    "name",
    [
        "config.json",
        "generation_config.json",
        "model.safetensors.index.json",
        "model-00002-of-00003.safetensors",
    ],
)
def test_git_lfs_pointer_file_raises_error_advising_git_lfs_pull(tmp_path: Path, name: str) -> None:
    (write_sharded(tmp_path, model_shapes()) / name).write_text(POINTER)
    with pytest.raises(ModelError, match=f"{name} is a git-lfs pointer.*`git lfs pull`"):
        describe_files(tmp_path)
