"""Makes the directory that an executor gets for a GGUF file."""

from pathlib import Path
from tempfile import mkdtemp

from pxd.store.importers.local import write_directory


def make_model_directory(file: Path, root: Path) -> Path:
    """Return a new directory below `root`."""
    root.mkdir(parents=True, exist_ok=True)
    directory = Path(mkdtemp(dir=root))
    write_directory(file, directory)
    return directory
