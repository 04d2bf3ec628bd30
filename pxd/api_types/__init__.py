"""The JSON types of the control API, which the daemon fills and `pxd.views` puts into words."""
