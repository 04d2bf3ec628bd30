"""Images on MLX: runs the vision encoder, and passes its output to the language model."""
