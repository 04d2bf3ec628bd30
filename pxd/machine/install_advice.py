"""Tells users how to add to pxd, in the terms of the way they installed it.

There are four ways: `scripts/install`, a single-file build (which sets `PXD_FILE`), a git clone,
and a wheel.
"""

import os
import sys
from pathlib import Path

_ROOT = Path(__file__).resolve().parents[2]


def is_from_installer() -> bool:
    """Return whether `scripts/install` made this environment, so that `pxd update` works."""
    prefix = Path(sys.prefix).resolve()
    has_notes = all((prefix.parent / name).is_file() for name in ("source", "install"))
    return has_notes and prefix.name in ("env", "env-sglang")


def is_from_wheel() -> bool:
    """Return whether a package manager such as pip or uv installed pxd, without the clone's
    scripts."""
    is_single_file = "PXD_FILE" in os.environ
    is_clone = (_ROOT / "scripts/install").exists()
    return not (is_from_installer() or is_single_file or is_clone)


def get_bundled_backend() -> str:
    """Return "vulkan" or "cuda" in a single file or container with that llama.cpp; else empty."""
    return os.environ.get("PXD_BUNDLED_BACKEND", "")


def suggest_sglang(capabilities: list[float]) -> str:
    """Return an offer of SGLang, if it is missing and suits these compute capabilities."""
    is_installed = Path(f"{sys.prefix}-sglang").exists()
    if is_installed or max(capabilities, default=0) < 8:
        return ""
    return f"On this GPU, SGLang (10 GB) runs most safetensors faster: {how_to_add('sglang')}."


def how_to_update() -> str:
    """Return the instruction that updates pxd, as the middle of a sentence."""
    if "PXD_FILE" in os.environ:
        return "replace pxd's single file with a newer one"
    return "run `pxd update`" if is_from_installer() else "install a newer pxd"


def how_to_add(component: str) -> str:
    """Return the instruction that adds an engine, or `vlm`, as the middle of a sentence."""
    # SGLang needs the CUDA toolkit that only the installer links.
    if component == "sglang" or not is_from_wheel():
        return f"run `scripts/install {component}`"
    if component == "mlx":  # MLX is a plain dependency, and has no extra.
        return "reinstall pxd with its dependencies"
    extra = component.replace(".", "-")
    return (
        f"run `scripts/install {component}` in a clone of pxd, or reinstall pxd with the extra "
        f"`{extra}` (see `pxd help hardware`)"
    )
