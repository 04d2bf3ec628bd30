"""Lists the Markdown pages of the repository."""

from pathlib import Path

ROOT = Path(__file__).parents[2]
ROOMS = (".github", "pxd", "scripts", "tests")
PAGES = [ROOT / "README.md", *(page for room in ROOMS for page in (ROOT / room).rglob("*.md"))]
