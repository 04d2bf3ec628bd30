"""Keeps an older pxd away from a data directory that it would misread.

A new field with a default is no new format: older versions ignore it. Nor is a new option, model
setting or value: they refuse the file that has one, and name a newer pxd as the cause. Raise
`DATA_FORMAT` only for a change that they would misread, and make that change only after
`mark_format`. Until then, a failed update goes back to the version before.
"""

import logging
from pathlib import Path

from pxd.cli.options import CommandError
from pxd.settings import DataFiles

log = logging.getLogger(__name__)

DATA_FORMAT = 1
UNMARKED_FORMAT = 1


def _read_format(data_dir: Path) -> int:
    path = DataFiles(data_dir).format
    try:
        return int(path.read_text("ascii"))
    except (FileNotFoundError, NotADirectoryError):
        return UNMARKED_FORMAT
    except (OSError, ValueError) as error:
        raise CommandError(f"cannot read {path}: {error}") from error


def check_format(data_dir: Path) -> None:
    """Raise `CommandError` if a newer pxd has changed the directory's format."""
    if (found := _read_format(data_dir)) > DATA_FORMAT:
        raise CommandError(
            f"{data_dir} is in format {found}, from a newer pxd, and this one reads up to format "
            f"{DATA_FORMAT}. Nothing was changed. Run `pxd update`, or use another --data-dir"
        )


def mark_format(data_dir: Path) -> None:
    """Record a format that has changed. Call this once the node has started."""
    from pxd.atomic_write import write_atomically

    if _read_format(data_dir) < DATA_FORMAT:
        try:
            write_atomically(DataFiles(data_dir).format, f"{DATA_FORMAT}\n".encode())
        except OSError as error:  # A node with a full disk still serves.
            log.warning("cannot record the format of %s: %s", data_dir, error)
