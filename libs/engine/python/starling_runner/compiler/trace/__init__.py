"""Compiles a project's own code by interpreting it on one symbolic row. See design/internals/tracer.md."""
