"""A tiny model that comes from a stand-in for the hub, is uploaded anew, updated and removed."""

from pathlib import Path

from tests.checks.households.computer import Computer
from tests.checks.households.household import Household, Promise, eventually
from tests.checks.households.stand_in import write_tiny_model
from tests.models.fake_hub import Hub
from tests.simulated_card.shapes import random_text

REPOSITORY = "acme/tiny-GGUF"
SOURCE = f"{REPOSITORY}:Q4_0"
PREAMBLE_TOKENS = 200
"""The second upload adds these to each prompt."""


class SecondModel:
    def __init__(self, home: Household, hub: Hub, directory: Path) -> None:
        self._home = home
        self._hub = hub
        self._directory = directory
        self._is_updated = False

    def arrive(self, laptop: Computer) -> None:
        """Pull it on two machines. Then the publisher replaces it, which must change nothing."""
        write_tiny_model(self._directory)
        self._hub.publish(REPOSITORY, self._directory)
        for computer in (laptop, self._home.owner):
            computer.pxd("pull", SOURCE)
        write_tiny_model(self._directory, random_text(PREAMBLE_TOKENS))
        self._hub.commit = "2" * 40
        self.check()

    def update(self) -> None:
        """Pull the new upload. Then the hub loses the model, so no machine can fetch it again."""
        self._home.owner.pxd("pull", SOURCE)
        self._is_updated = True
        del self._hub.repositories[REPOSITORY]
        self.check()

    def check(self) -> None:
        home = self._home
        chat = home.open_chat("agent", home.owner, model=SOURCE)
        chat.send(10, 4)
        is_new = chat.num_tokens > PREAMBLE_TOKENS
        home.expect(is_new == self._is_updated, Promise.STAYS, "another upload answers")

    def remove(self) -> None:
        home = self._home
        self.check()
        home.expect(self._is_stored(), Promise.STAYS, "the second model is not listed")
        home.owner.pxd("rm", SOURCE)
        is_gone = eventually(lambda: not self._is_stored())
        home.expect(is_gone, Promise.STAYS, "the second model outlasts `pxd rm`")

    def _is_stored(self) -> bool:
        return any(
            SOURCE in (model.name, model.source) for model in self._home.owner.status().stored
        )
