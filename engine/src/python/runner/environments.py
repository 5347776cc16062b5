"""Environments with the packages of a requirements.txt, made once for equal files."""

import fcntl
import hashlib
import importlib.metadata
import os
import shutil
import subprocess
import sys

from .errors import NotServable

REQUIREMENTS = "requirements.txt"
# Wheels in the model's folder. If there are any, packages come from there, and not from the network.
WHEELS = "wheels"
# An environment has this file once everything is installed.
WHOLE = "whole"
LOCK = ".lock"
INSTALLING = ".installing"
# Most unused environments that are kept, the latest ones.
UNUSED_MAX = 4
# Characters of an installer's output that an error has.
INSTALLER_CHARACTERS_MAX = 600
# The first pip that installs into other environments. To give each a pip of its own takes seconds.
PIP_FOR_OTHERS = (22, 3)


def environment(environments):
    """Folder of the environment for these requirements. It is made once, and stays as long as models use it."""
    wheels = sorted(os.listdir(WHEELS)) if os.path.isdir(WHEELS) else []
    with open(REQUIREMENTS, "rb") as file:
        asked = f"{sys.executable} {sys.version} {wheels}".encode() + file.read()
    os.makedirs(environments, exist_ok=True)
    place = os.path.join(environments, hashlib.sha256(asked).hexdigest()[:32])
    # Each process that uses the environment holds a shared lock until it ends.
    lock = os.open(place + LOCK, os.O_RDWR | os.O_CREAT)
    os.set_inheritable(lock, True)
    os.utime(place + LOCK)
    fcntl.flock(lock, fcntl.LOCK_SH)
    # One process installs at a time. That takes a lock of its own, because others keep the shared one.
    with open(place + INSTALLING, "w") as installing:
        fcntl.flock(installing, fcntl.LOCK_EX)
        if not os.path.exists(os.path.join(place, WHOLE)):
            delete_unused(environments)
            shutil.rmtree(place, ignore_errors=True)
            try:
                install(place, ["--no-index", "--find-links", WHEELS] if wheels else [])
            except BaseException:
                shutil.rmtree(place, ignore_errors=True)
                raise
    return place


def install(place, source):
    interpreter = os.path.join(place, "bin", "python")
    uv = shutil.which("uv")
    if uv:
        run([uv, "venv", "--python", sys.executable, place])
        packages = [uv, "pip", "install", "--python", interpreter, "--compile-bytecode"]
    elif own_pip() >= PIP_FOR_OTHERS:
        run([sys.executable, "-m", "venv", "--without-pip", place])
        packages = [sys.executable, "-m", "pip", "--python", interpreter, "install", "--disable-pip-version-check"]
    else:
        run([sys.executable, "-m", "venv", place])
        packages = [interpreter, "-m", "pip", "install", "--disable-pip-version-check"]
    run([*packages, "--requirement", REQUIREMENTS, *source])
    with open(os.path.join(place, WHOLE), "w"):
        pass


def own_pip():
    """Version of this interpreter's pip; empty if it has none."""
    try:
        return tuple(int(part) for part in importlib.metadata.version("pip").split(".")[:2])
    except importlib.metadata.PackageNotFoundError:
        return ()


def run(command):
    """Runs an installer, whose output goes to the log."""
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace")
    print(done.stdout)
    if done.returncode:
        said = " ".join(done.stdout.split())
        reason = said[max(said.lower().find("error:"), 0) :][:INSTALLER_CHARACTERS_MAX]
        raise NotServable(f"the packages of {REQUIREMENTS} cannot be installed: {reason}")


def delete_unused(environments):
    """Keeps the latest environments, and those in use."""
    locks = [entry for entry in os.scandir(environments) if entry.name.endswith(LOCK)]
    locks = [lock.path for lock in sorted(locks, key=lambda lock: lock.stat().st_mtime)]
    places = [lock for lock in locks if os.path.isdir(lock.removesuffix(LOCK))]
    for path in places[:-UNUSED_MAX]:
        with open(path) as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                continue
            shutil.rmtree(path.removesuffix(LOCK), ignore_errors=True)
