"""Real clients with small tasks on a real cluster: what scripts/check clients is made of."""
