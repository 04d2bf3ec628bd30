"""`pxd run`: single prompts and the interactive chat in a terminal."""
