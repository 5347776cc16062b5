"""Checks or installs the Python and the packages that a model asks for."""
