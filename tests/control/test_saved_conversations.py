"""A model on demand returns to the placement with its conversation, past an idle model."""

import pytest
import trio
from msgspec.structs import replace
from trio.testing import MockClock

from tests.control.household import IDLE_S, Household, model


class TightHousehold(Household):
    """`red` is split evenly if it is alone. `one` cannot be split, and fits only beside another cut
    of `red`."""

    def __init__(self, held_tokens: int) -> None:
        self.held_tokens = held_tokens
        super().__init__(a=6.4, b=6.4)
        self.models.others["one"] = lambda: replace(model(2)(), splits=())

    def record(self, name: str, **changes: object) -> None:
        if heads := changes.get("heads"):
            changes["heads"] = tuple(replace(head, held_tokens=self.held_tokens) for head in heads)
        super().record(name, **changes)

    async def ask_red(self) -> object:
        """Return the placement that answers."""
        await self.request("red")
        await trio.sleep(10)
        return self.model("red").placements

    async def ask_one_during_a_break(self) -> None:
        await trio.sleep(IDLE_S + 10)
        assert self.loaded() == set()
        await self.request("one")
        await trio.sleep(10)


@pytest.mark.slow
async def test_idle_model_makes_room_for_a_long_conversation_after_every_break(
    clock: MockClock,
) -> None:
    async with TightHousehold(30_000).running() as house:
        saved = await house.ask_red()
        for _ in range(2):
            await house.ask_one_during_a_break()
            assert (await house.ask_red(), house.loaded()) == (saved, {"red"})


@pytest.mark.parametrize(
    ("held_tokens", "is_busy"),
    [pytest.param(100, False, id="short-chat"), pytest.param(30_000, True, id="busy-model")],
)
async def test_models_that_fit_with_another_cut_otherwise_stay_together(
    clock: MockClock, held_tokens: int, is_busy: bool
) -> None:
    async with TightHousehold(held_tokens).running() as house:
        saved = await house.ask_red()
        await house.ask_one_during_a_break()
        if is_busy:
            house.nursery.start_soon(house.request, "one", 100)
            await trio.sleep(1)
        assert await house.ask_red() != saved
        assert house.loaded() == {"red", "one"}


async def test_models_that_alternate_stop_evicting_each_other(clock: MockClock) -> None:
    async with TightHousehold(30_000).running() as house:
        await house.ask_red()
        await house.ask_one_during_a_break()
        for _ in range(6):
            await house.ask_red()
            await house.request("one")
            await trio.sleep(30)
        assert house.loads == {"red": 3, "one": 2}


async def test_small_models_conversation_does_not_evict_a_larger_model(clock: MockClock) -> None:
    async with TightHousehold(2000).running() as house:
        await house.request("two")  # Unlike `one`, it can be split to fit beside `red`.
        await trio.sleep(IDLE_S + 10)
        await house.ask_red()
        await house.request("two")
        assert house.loaded() == {"red", "two"}
