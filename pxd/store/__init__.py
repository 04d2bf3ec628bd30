"""The model store: which files a name means, where they lie, and how they get there.
See README.md."""
