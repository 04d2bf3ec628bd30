"""A Git LFS pointer, as found in place of a file that was not downloaded."""

POINTER = "version https://git-lfs.github.com/spec/v1\noid sha256:4d7a\nsize 4967215360\n"
