"""Keeps an environment working when the interpreter that it links to is updated or moved."""

import contextlib
import functools
import os
import re
import subprocess
import sys

from .installers import PROBE_SECONDS_MAX, python_in
from .package_lists import site_folders

OWN_MINOR = "python{}.{}".format(*sys.version_info)


def minor_of(place: str) -> str | None:
    """The version of Python for which the environment has its packages, such as `python3.11`."""
    return next((os.path.basename(os.path.dirname(folder)).rstrip("t") for folder in site_folders(place)), None)


@functools.cache
def minor_of_program(program: str) -> str | None:
    """`program` is no link. None if it is gone."""
    if not os.path.exists(program):
        return None
    if named := re.match(r"python3\.\d+", os.path.basename(program)):
        return named[0]
    probe = [program, "-I", "-S", "-c", "import sys; print('python%d.%d' % sys.version_info[:2])"]
    try:
        return subprocess.check_output(probe, text=True, timeout=PROBE_SECONDS_MAX).strip()
    except (OSError, subprocess.SubprocessError):
        return None


def has_interpreter(place: str) -> bool:
    """A link such as /usr/bin/python3 may lead to another minor version by now, which finds none of the packages."""
    found = minor_of_program(os.path.realpath(python_in(place)))
    return found is not None and found == minor_of(place)


def relink(place: str) -> None:
    """Gives an environment that has lost its interpreter another one of the same minor version, if there is one."""
    minor = minor_of(place)
    if minor is None or has_interpreter(place):
        return
    own = getattr(sys, "_base_executable", sys.executable)
    programs = map(os.path.realpath, [own, *(os.path.join(folder, minor) for folder in os.get_exec_path())])
    program = next((program for program in programs if minor_of_program(program) == minor), None)
    if program is None:
        return
    settings, aside = os.path.join(place, "pyvenv.cfg"), os.path.join(place, f".relinked-{os.getpid()}")
    with contextlib.suppress(OSError):
        with open(settings) as file:
            kept = [line for line in file if line.partition("=")[0].strip() not in ("home", "executable")]
        with open(aside, "w") as file:
            file.writelines([f"home = {os.path.dirname(program)}\n", *kept])
        os.replace(aside, settings)
        # The main link comes last, because it makes the environment count as whole.
        for name in (minor, "python3", "python"):
            os.symlink(program, aside)
            os.replace(aside, os.path.join(place, "bin", name))
        print(f"The interpreter of {place} no longer exists, so it now uses {program}.")
