"""Configurations of published models."""

import json
from pathlib import Path
from typing import Any

MODELS: dict[str, Any] = json.loads(
    (Path(__file__).parents[1] / "data" / "model_configs.json").read_text()
)
MODELS.pop("about")
LLAMA: dict[str, Any] = MODELS["llama-3.1-8b"]["config"]
