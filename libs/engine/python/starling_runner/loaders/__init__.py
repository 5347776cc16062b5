"""Loads each kind of model, and finds out how it must be called."""
