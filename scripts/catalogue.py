"""Regenerates pxd/models/catalogue.json from the config.json of each repository on the hub.

To add a model, add its name, repository and strengths there, with `"config": {}`, and run this.
"""

import argparse
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

from huggingface_hub import hf_hub_download

from pxd.models import catalogue
from pxd.planning.cost.config import cost_from_config

PATH = Path(catalogue.__file__).with_suffix(".json")


def essential(config: dict[str, Any]) -> dict[str, Any]:
    """The fields without which pxd would expect another size or speed."""
    cost = cost_from_config(config)

    def suffices(less: dict[str, Any]) -> bool:
        try:
            return cost_from_config(less) == cost
        except ValueError:
            return False

    return _without_needless(config, suffices)


def _without_needless(
    fields: dict[str, Any], suffices: Callable[[dict[str, Any]], bool]
) -> dict[str, Any]:
    for name, value in tuple(fields.items()):
        less = {other: fields[other] for other in fields if other != name}
        if suffices(less):
            fields = less
        elif isinstance(value, dict):

            def together(part: dict[str, Any], name: str = name, less: Any = less) -> bool:
                return suffices({**less, name: part})

            fields = {**fields, name: _without_needless(value, together)}
    return fields


def main() -> None:
    argparse.ArgumentParser(prog="python -m scripts.catalogue", description=__doc__).parse_args()
    entries = json.loads(PATH.read_text())
    for entry in entries:
        file = hf_hub_download(entry["repository"], "config.json")
        entry["config"] = essential(json.loads(Path(file).read_text()))
    lines = ",\n".join(f"  {json.dumps(entry)}" for entry in entries)
    PATH.write_text(f"[\n{lines}\n]\n")


if __name__ == "__main__":
    main()
