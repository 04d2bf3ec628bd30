"""A simulated graphics card for llama.cpp, and models with real shapes to run on it."""
