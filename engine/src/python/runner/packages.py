"""Sees to the packages of requirements.txt: they must be installed, or the node installs them."""

import codecs
import importlib.metadata
import os
import re
import sys

from .environments import REQUIREMENTS, environment
from .errors import NotServable

# A line such as `scikit-learn==1.7.1`, perhaps with extras. Those for some systems only have a `;`.
PIN = re.compile(r"^\s*([\w.-]+)\s*(?:\[[^\]]*\])?\s*==\s*([\w.+!*-]+)\s*(?:#.*|--hash.*|\\)?$")
# A pin as conda writes it, which pip refuses.
PIN_OF_CONDA = re.compile(r"^\s*(\w[\w.-]*)\s*=\s*([^=\s]+)")
# Smaller packages with the same modules.
SMALLER = {"mlflow": "mlflow-skinny", "xgboost": "xgboost-cpu"}


def prepare(environments, of_installers, files):
    """Returns if the interpreter has the packages. If the node installs them, this process goes on as the interpreter
    that has them, with the `files` by which it hears of the node, and without the variables `of_installers`."""
    if not os.path.exists(REQUIREMENTS):
        return
    if environments is None:
        check_pins()
        return
    interpreter = os.path.join(environment(environments), "bin", "python")
    for file in files:
        os.set_inheritable(file, True)
    variables = {name: value for name, value in os.environ.items() if name not in of_installers}
    variables.pop("PYTHONPATH", None)
    os.chdir("..")
    options = ["-u", "-X", "faulthandler", "-m", __package__]
    os.execve(interpreter, [interpreter, *options, sys.argv[1], *map(str, files)], variables)


def check_pins():
    wrong = []
    lines = requirements()
    if found := next(filter(None, map(PIN_OF_CONDA.match, lines)), None):
        raise NotServable(f"{REQUIREMENTS} has {found[0].strip()}; write {found[1]}=={found[2]}")
    pins = [found.groups() for found in map(PIN.match, lines) if found]
    for name, wanted in pins:
        installed = installed_version(name) or installed_version(SMALLER.get(name, name))
        if installed is None:
            wrong.append(f"{name} {wanted}, which is not installed")
        elif not is_version(installed, wanted):
            wrong.append(f"{name} {wanted}, and {installed} is installed")
    if wrong:
        raise NotServable(
            f"{REQUIREMENTS} asks for {'; '.join(wrong)} for {sys.executable}. Install what is missing, or let the "
            'node do it (config key `python_packages = "install"`)'
        )


def requirements():
    """Lines of the file. `pip freeze > requirements.txt` writes UTF-16 in Windows PowerShell, and pip reads that."""
    with open(REQUIREMENTS, "rb") as file:
        saved = file.read()
    is_utf_16 = saved.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    return saved.decode("utf-16" if is_utf_16 else "utf-8-sig", "replace").splitlines()


def installed_version(name):
    try:
        return importlib.metadata.version(name)
    except importlib.metadata.PackageNotFoundError:
        return None


def is_version(installed, wanted):
    """Whether the version is the pinned one: `1.0` is 1.0.0, `2.*` is 2.7.1, and `2.7.1` is 2.7.1+cu121."""
    if "+" not in wanted:
        installed = installed.partition("+")[0]
    if wanted.endswith(".*"):
        return f"{installed}.".startswith(wanted[:-1])
    return re.sub(r"(\.0)+$", "", installed) == re.sub(r"(\.0)+$", "", wanted)
