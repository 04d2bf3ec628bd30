"""Puts the cluster's state into the words and tables that errors, the CLI and the page share."""
