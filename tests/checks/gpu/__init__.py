"""`scripts/check gpu`, and the GPUs, models and daemons that `scripts/bench gpu` shares with it."""
