"""Loads one Python model and answers the runs of a Starling node."""
