"""Decodes and preprocesses a request's images, and places their tokens in the prompt."""
