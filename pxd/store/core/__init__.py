"""The decisions of the model store, without I/O or a clock."""
