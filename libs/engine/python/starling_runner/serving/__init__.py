"""Converts between the node's tensors and the rows of a model, and answers runs."""
