"""Presents the cluster's state to users: the JSON types of the control API, and the wording and
tables that error messages, the CLI and the web page share.
"""
