"""Asks `nvidia-smi` which NVIDIA cards this machine has. Without that program, there are none.

Multi-Instance GPU (MIG) divides a card into *instances*, which have memory and a UUID of their own.
CUDA's numbers reach only one of them, so each is selected by its UUID:
https://docs.nvidia.com/datacenter/tesla/mig-user-guide/mig-device-names.html
"""

import os
import re
from typing import NamedTuple

from pxd.machine.hardware import nvidia_capabilities, nvidia_driver, run_command

MIG_PREFIX = "MIG-"
UUID_PREFIXES = ("GPU-", MIG_PREFIX)
_CUDA_13_DRIVER = 580
TURING = 7.5
_BLACKWELL = 10.0
"""The compute capabilities at which these architectures begin."""
TOO_OLD = "PyTorch no longer supports GPUs before Turing (RTX 20)"
_LISTED = re.compile(
    r"^\s*(?:GPU \d+:|MIG (?P<slices>\d+c\.)?(?P<profile>\S+)).*\(UUID: (?P<uuid>[^)\s]+)\)", re.M
)


class Card(NamedTuple):
    uuid: str
    instances: list[str]
    """The UUIDs of its MIG instances; empty if it is not divided."""

    @property
    def devices(self) -> list[str]:
        """The UUIDs that select its parts, or the whole card."""
        return self.instances or [self.uuid]


def list_cards() -> list[Card]:
    """Return the cards in the order of the PCI bus, which need not be CUDA's."""
    cards: list[Card] = []
    sliced: set[tuple[int, str]] = set()
    # A busy driver may miss the time limit, which must not make a divided card look whole.
    listing = run_command("nvidia-smi", "-L") or run_command("nvidia-smi", "-L")
    for line in _LISTED.finditer(listing):
        if not line["profile"]:
            cards.append(Card(line["uuid"], []))
            continue
        # Compute instances, such as 1c.3g.40gb, share the memory of their GPU instance. The list
        # does not say which one that is, so only the first of a size counts.
        if line["slices"]:
            if (len(cards), line["profile"]) in sliced:
                continue
            sliced.add((len(cards), line["profile"]))
        if cards:
            cards[-1].instances.append(line["uuid"])
    return cards


def describe_cards() -> str:
    """Return a text that changes whenever one of CUDA's numbers may mean another card."""
    cards = list_cards()
    order = os.environ.get("CUDA_DEVICE_ORDER", "") if len(cards) > 1 else ""
    return f"{[[card.uuid, *card.instances] for card in cards]} in the order {order!r}"


def expand_instances(allowed: list[str] | None) -> list[str] | None:
    """Replace each divided card among the entries of CUDA_VISIBLE_DEVICES with its instances.
    None stands for all cards, and an entry may be the beginning of a UUID."""
    cards = list_cards()
    if allowed is None:
        is_divided = any(card.instances for card in cards)
        return [uuid for card in cards for uuid in card.devices] if is_divided else None
    entries = []
    for entry in allowed:
        matches = [card for card in cards if card.uuid.startswith(entry)]
        if entry == "0" and len(cards) == 1 and cards[0].instances:
            matches = cards  # With several cards, only CUDA knows which one a number means.
        entries += matches[0].devices if len(matches) == 1 else [entry]
    return list(dict.fromkeys(entries))


def is_exclusive(uuid: str) -> bool:
    """Whether only one process at a time can use the card with this UUID or PCI address."""
    # With the Multi-Process Service, which recommends this mode, its server is that one process.
    pipes = os.environ.get("CUDA_MPS_PIPE_DIRECTORY", "/tmp/nvidia-mps")
    if not uuid or os.path.exists(f"{pipes}/control"):
        return False
    query = ("--query-gpu=compute_mode", "--format=csv,noheader")
    return run_command("nvidia-smi", f"--id={uuid}", *query).startswith("Exclusive")


def explain_no_cuda_13() -> str:
    """Return why no card runs CUDA 13, which PyTorch needs; empty if one does.

    `choose_torch` in scripts/install has the same rule.
    """
    capabilities = nvidia_capabilities()
    if not capabilities:
        return ""
    if max(capabilities) < TURING:
        return TOO_OLD
    driver = nvidia_driver().partition(".")[0]
    if driver.isdecimal() and int(driver) < _CUDA_13_DRIVER:
        return f"PyTorch now needs NVIDIA driver {_CUDA_13_DRIVER} or later, not {driver}"
    return ""


def needs_cuda_12() -> bool:
    """Whether llama.cpp needs its build for CUDA 12 to use every card."""
    capabilities = nvidia_capabilities() or [TURING]
    # That build's wheel lacks Blackwell, so such a card goes before an old one.
    has_old_card = min(capabilities) < TURING and max(capabilities) < _BLACKWELL
    return has_old_card or bool(explain_no_cuda_13())
