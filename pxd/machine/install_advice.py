"""Tells users how to add to pxd, in the terms of the way they installed it.

There are four ways: `scripts/install`, a single-file build (which sets `PXD_FILE`), a git clone,
and a wheel.
"""

import json
import os
import shlex
import sys
from pathlib import Path

_ROOT = Path(__file__).resolve().parents[2]
_UV_OPTIONS = r"--excludes <(printf '%s\n' coincurve fastecdsa lru-dict miniupnpc)"
"""Without these packages, which pxd does not use, libp2p needs no compiler."""
_EXTRAS = {"torch": "torch", "llama-cpp": "llama-cpp-python", "vlm": "mlx-vlm"}
"""The distribution that shows that an extra is installed."""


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
    if is_from_wheel():
        return "run the command that `pxd update` prints"
    return "run `pxd update`" if is_from_installer() else "install a newer pxd"


def build_reinstall_command() -> str:
    """Return the command for bash or zsh that updates what uv or pip has installed.

    It names pxd's source, because the name `pxd` on PyPI belongs to another project.
    """
    from importlib import metadata  # Imported here, so that commands start faster.

    installed = {package.name.lower().replace("_", "-") for package in metadata.distributions()}
    extras = ",".join(extra for extra, name in _EXTRAS.items() if name in installed)
    package = metadata.distribution("pxd")
    # The installer has recorded the source, as PEP 610 defines.
    origin = json.loads(package.read_text("direct_url.json") or "{}")
    url = origin.get("url", "git+URL")
    if repository := origin.get("vcs_info"):
        revision = repository.get("requested_revision")
        url = f"{repository['vcs']}+{url}" + (f"@{revision}" if revision else "")
    requirement = shlex.quote(f"pxd[{extras}] @ {url}" if extras else f"pxd @ {url}")
    python = shlex.quote(sys.executable)
    if (package.read_text("INSTALLER") or "").strip() != "uv":
        # pip keeps a package whose version number has not changed.
        # Reinstalling the engines too would replace their builds for this machine's GPU.
        pip = f"{python} -m pip install"
        return f"{pip} --force-reinstall --no-deps {requirement} && {pip} {requirement}"
    if Path(sys.prefix, "uv-receipt.toml").exists():
        install = f"uv tool install --python {sys.version_info.major}.{sys.version_info.minor}"
    else:
        install = f"uv pip install --python {python}"
    return f"{install} --reinstall-package pxd {_UV_OPTIONS} {requirement}"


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
