"""The local machine: its hardware, the memory that it offers, its installation and processes."""
