"""The commands that show the cluster, change its members, and decide who may use it."""
