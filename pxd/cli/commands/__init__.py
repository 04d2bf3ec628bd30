"""The subcommands of `pxd`, grouped by what they act on. `pxd.cli.main` registers them."""
