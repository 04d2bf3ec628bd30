"""A node's services that run processes on a model's files: they describe it, merge adapters, and
keep its tokenizer. The files come from `pxd.store`."""
