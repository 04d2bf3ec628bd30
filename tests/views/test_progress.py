"""A bar moves only forward, and has no estimate rather than a wrong one."""

from pxd.views.progress import ProgressEstimator


def test_progress_estimator_is_monotonic_and_hides_unreliable_eta() -> None:
    estimator = ProgressEstimator(0.0)
    for now, label, done, shown in [
        (1, "Downloading", 0.0, ""),
        (20, "Downloading", 0.0, "Downloading"),
        # Half was there before.
        (21, "Downloading", 0.5, "Downloading: 50%"),
        (23, "Downloading", 0.5625, "Downloading: 56%"),
        (25, "Downloading", 0.625, "Downloading: 62%, 15 s left"),
        (28, "Downloading", 0.1, "Downloading: 62%, 9 s left"),
        (32, "Downloading", 0.625, "Downloading: 62%"),
        (40, "Downloading", 1.0, "Downloading: 99%"),
        (41, "Loading", 0.25, "Loading: 25%"),
    ]:
        assert str(estimator.update(now, label, done)) == shown
