from collections import Counter

import numpy as np

from pxd.cluster.membership.probing import sample


def test_sample_picks_items_uniformly_without_replacement() -> None:
    dice = np.random.default_rng(5)
    seen = Counter(item for _ in range(4000) for item in sample(dice, "abcd", 2))
    assert all(abs(count - 2000) < 200 for count in seen.values())
    assert sorted(sample(dice, "abcd", 9)) == list("abcd")
    assert sample(dice, "", 3) == []


def test_sample_is_deterministic_for_a_given_seed() -> None:
    one, other = (sample(np.random.default_rng(7), range(100), 9) for _ in range(2))
    assert one == other
    assert one != sample(np.random.default_rng(8), range(100), 9)
