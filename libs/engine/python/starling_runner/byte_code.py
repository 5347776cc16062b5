"""Keeps the byte code of packages that have none, such as those that uv has installed. Without it, imports take two to
three times as long."""

import contextlib
import glob
import importlib.util
import os
import sys
import sysconfig


def keep(folder):
    """Lets Python write byte code into the folder if it cannot do so beside the packages."""
    packages = sysconfig.get_path("purelib")
    if folder is None or os.access(packages, os.W_OK) or has_byte_code(packages):
        return
    # Python writes the byte code of all files below one folder. That of the model goes with the process, like its files.
    own = os.path.join(os.environ["TMPDIR"], "byte-code")
    # Without a place for it, imports are slow and work.
    with contextlib.suppress(OSError):
        for installed in sorted({sys.base_prefix, sys.prefix}):
            os.makedirs(folder + installed, exist_ok=True)
            os.makedirs(os.path.dirname(own + installed), exist_ok=True)
            if not os.path.exists(own + installed):
                os.symlink(folder + installed, own + installed)
        sys.pycache_prefix = own


def has_byte_code(packages):
    modules = glob.iglob(os.path.join(glob.escape(packages), "*", "__init__.py"))
    return any(os.path.exists(importlib.util.cache_from_source(module)) for module in modules)
