"""The web page at `/` and the guides at `/docs`: routes, templates, scripts and Markdown."""
