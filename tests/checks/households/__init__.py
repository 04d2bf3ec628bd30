"""The parts of `scripts/households`: simulated computers, stand-in models, and what people do."""
