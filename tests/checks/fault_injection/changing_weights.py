"""A directory of the demo model whose weights change, as during fine-tuning."""

import os
import shutil
from pathlib import Path

from pxd.models import DEMO_DIRECTORY
from pxd.models.formats.safetensors import read_header

WEIGHTS = "model.safetensors"
QUESTION, ANSWER = "What is 17 + 25?", "42"
"""What the demo model says, and only once it is trained."""


class ChangingWeights:
    """Generates nonsense after `begin`, and the demo model's output after `finish`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def begin(self) -> None:
        """Keep the layout and change the values: rotate each matrix of the layers by half."""
        shutil.copytree(DEMO_DIRECTORY, self.directory, dirs_exist_ok=True)
        header, data = read_header(DEMO_DIRECTORY / WEIGHTS), self._expected()
        head = len(data) - sum(tensor.nbytes for tensor in header.values())
        for name, tensor in header.items():
            if ".layers." in name and len(tensor.shape) == 2:
                begin, end = (head + offset for offset in tensor.data_offsets)
                middle = (begin + end) // 4 * 2
                data[begin:end] = data[middle:end] + data[begin:middle]
        self._replace(data)

    def finish(self) -> None:
        self._replace(self._expected())

    def _expected(self) -> bytearray:
        return bytearray((DEMO_DIRECTORY / WEIGHTS).read_bytes())

    def _replace(self, data: bytearray) -> None:
        part = self.directory / "part"
        part.write_bytes(data)
        os.replace(part, self.directory / WEIGHTS)
