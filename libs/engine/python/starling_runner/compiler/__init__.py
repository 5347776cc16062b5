"""Writes a fitted pipeline as a plan for the native engine."""
