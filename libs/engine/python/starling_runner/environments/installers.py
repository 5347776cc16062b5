"""Makes an environment with uv if that is on PATH, and otherwise with venv and pip."""

import contextlib
import importlib.metadata
import os
import re
import shutil
import site
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from typing import Any

from ..errors import NotServable
from . import declared, disk_reserve, installer_settings, package_lists, specifiers
from .declared import PROJECT, PYTHON_VERSION, UV_LOCK, Python

# The minor versions of Python 3 in which this package runs.
MINORS = range(10, 30)
# Characters of an installer's output that an error has.
INSTALLER_CHARACTERS_MAX = 600
# The first pip that installs into other environments. To give each a pip of its own takes seconds.
PIP_FOR_OTHERS = (22, 3)
# The first pip that also runs in the later versions of Python.
PIP_FOR_OTHER_PYTHONS = (23, 2)
PROBE_SECONDS_MAX = 30
# The free disk space is checked this often during an installation.
LOOK_SECONDS = 0.05
# It leaves most of the time of a load to an installation.
RESOLVE_SECONDS_MAX = 120
HASH = re.compile(r"^[^#\n]*--hash\b", re.MULTILINE)


class NoInterpreter(NotServable):
    """The Python that a model asks for is not to be had."""


def install(place: str, python: Python | None, file: str | None, source: list[str], listed: Sequence[str]) -> None:
    """Installs the packages that `file` names, in the versions that are `listed`. `source` has the options that say
    where they come from."""
    if python and not minors_of(python):
        raise NoInterpreter(
            f"{python.file} asks for Python {python.name}, and Starling runs models in 3.{MINORS[0]} or later; name "
            f"such a version in {PYTHON_VERSION}"
        )
    failure = f"the packages of {file} cannot be installed" if file else "its environment cannot be made"
    make_empty(place, python, failure)
    if file == UV_LOCK:
        install_locked(place, source, failure)
    elif file:
        install_listed(place, file, source, () if needs_hashes(file) else listed, failure)
    # The model's folder is deleted with this process, so a package that refers to it is replaced by a copy.
    if folders := package_lists.editable_sources(place):
        pip_install(place, ["--no-deps", "--force-reinstall", *folders, *source], failure)


def install_listed(place: str, file: str, source: list[str], listed: Sequence[str], failure: str) -> None:
    """`==1.0` also admits `1.0+cpu`. `===` does not, but compares spellings, so it is used only where it is needed."""

    def install_with(lines: Sequence[str]) -> None:
        constraints = ["--constraint", listing_of(lines)] if lines else []
        pip_install(place, ["--requirement", readable(file), *constraints, *source], failure)

    install_with(listed)
    wanted, found = package_lists.parsed(listed), package_lists.installed(place)
    if local := {name for name, version in wanted.items() if found.get(name, "").startswith(f"{version}+")}:
        install_with([f"{name}{'===' if name in local else '=='}{version}" for name, version in wanted.items()])


def resolve(place: str, file: str) -> dict[str, str]:
    """The versions that an installation of `file` would choose now. The environment stays as it is."""
    is_uv = shutil.which("uv")
    options = ["--dry-run", "--reinstall" if is_uv else "--ignore-installed", "--requirement", readable(file)]
    said = pip_install(place, options, f"{file} cannot be resolved", RESOLVE_SECONDS_MAX)
    if is_uv:
        return package_lists.parsed(re.findall(r"^ \+ ([\w.-]+==\S+)", said, re.MULTILINE))
    words = " ".join(re.findall(r"^Would install (.*)", said, re.MULTILINE)).split()
    return package_lists.parsed("==".join(word.rsplit("-", 1)) for word in words)


def make_empty(place: str, python: Python | None, failure: str) -> None:
    if not shutil.which("uv"):
        folders = site.getsitepackages() + ([site.getusersitepackages()] if site.ENABLE_USER_SITE else [])
        pips = importlib.metadata.distributions(name="pip", path=folders)
        own_pip = next((specifiers.release(pip.version) for pip in pips), ())
        options = ["--without-pip"] if own_pip >= (PIP_FOR_OTHER_PYTHONS if python else PIP_FOR_OTHERS) else []
        run([on_path(python) if python else sys.executable, "-m", "venv", *options, place], failure)
        return
    # A certificate that pip has for a private index must not keep uv from downloading an interpreter.
    command, folders_of_uv = ["uv", "venv", "--no-project", place], installer_settings.folders_of_uv(place)
    if python is None:
        run([*command, "--python", sys.executable], failure, folders_of_uv)
    else:
        lacking = f"{python.file} asks for Python {python.name}, which uv cannot provide; install it on PATH"
        run([*command, "--python", f">=3.{MINORS[0]},{python.specifier}"], lacking, folders_of_uv, NoInterpreter)


def install_locked(place: str, source: list[str], failure: str) -> None:
    variables, options = installer_settings.for_uv_here()
    variables |= installer_settings.folders_of_uv(place) | {"UV_PROJECT_ENVIRONMENT": place}
    locked = ["--frozen", "--no-default-groups", "--no-editable", "--python", python_in(place)]
    if not source and not options:
        run(["uv", "sync", *locked, "--no-install-project", "--compile-bytecode"], failure, variables)
        return
    # `uv sync` would fetch the addresses in the file.
    listing = os.path.join(place, "locked.txt")
    run(["uv", "export", *locked, "--no-emit-project", "--no-hashes", "--output-file", listing], failure, variables)
    pip_install(place, ["--requirement", listing, *source], failure)


def readable(file: str) -> str:
    """pip does not read pyproject.toml, so it gets the dependencies in another file."""
    return listing_of(declared.project()["dependencies"]) if file == PROJECT and not shutil.which("uv") else file


def needs_hashes(file: str) -> bool:
    """After one hash, pip requires a pin and a hash on every line, and so rejects constraints."""
    texts = map(declared.text_of, declared.with_included(file))
    return not shutil.which("uv") and any(map(HASH.search, texts))


def listing_of(lines: Sequence[str]) -> str:
    """The file is deleted with the folder of this process."""
    with tempfile.NamedTemporaryFile("w", encoding="utf-8", suffix=".txt", delete=False) as listing:
        listing.write("\n".join(lines))
    return listing.name


def pip_install(place: str, arguments: list[str], failure: str, seconds_max: int | None = None) -> str:
    """Runs `pip install` or `uv pip install` for an environment."""
    if shutil.which("uv"):
        variables, options = installer_settings.for_uv_here()
        variables |= installer_settings.folders_of_uv(place)
        options = [option for option in options if option not in arguments]
        # Without `--upgrade`, uv may trust a cached page of the index that lacks the latest release.
        command = ["uv", "pip", "install", "--python", python_in(place), "--compile-bytecode", "--upgrade", *options]
    else:
        # The result of a dry run is in the output.
        variables = installer_settings.for_pip(dict(os.environ)) | {"PIP_QUIET": "0"}
        pip = [sys.executable, "-m", "pip", "--python", python_in(place)]
        pip = [python_in(place), "-m", "pip"] if os.path.exists(os.path.join(place, "bin", "pip")) else pip
        command = [*pip, "install", "--disable-pip-version-check"]
    return run([*command, *arguments], failure, variables, seconds_max=seconds_max)


def prune_cache(place: str) -> None:
    """Deletes the downloads in Starling's own cache of uv. Environments have hard links or copies of their files."""
    folders = installer_settings.folders_of_uv(place)
    if shutil.which("uv") and "UV_CACHE_DIR" in folders and os.environ.get("UV_LINK_MODE") != "symlink":
        with contextlib.suppress(NotServable):
            run(["uv", "cache", "prune", "--ci"], "the cache cannot be pruned", folders)


def python_in(place: str) -> str:
    return os.path.join(place, "bin", "python")


def minors_of(python: Python) -> list[int]:
    patches = range(50)
    return [one for one in MINORS if any(specifiers.satisfies(f"3.{one}.{at}", python.specifier) for at in patches)]


def on_path(python: Python) -> str:
    """The oldest fitting interpreter. Each is asked for its version, because a shim of pyenv may lead to none."""
    probe = "import sys; print('%d.%d.%d' % sys.version_info[:3], sys.executable)"
    for name in (f"python3.{one}" for one in minors_of(python)):
        for program in filter(None, (shutil.which(name, path=folder) for folder in os.get_exec_path())):
            try:
                said = subprocess.check_output([program, "-I", "-c", probe], text=True, timeout=PROBE_SECONDS_MAX)
            except (OSError, subprocess.SubprocessError):
                continue
            version, _, interpreter = said.strip().partition(" ")
            if specifiers.satisfies(version, python.specifier):
                return interpreter
    raise NoInterpreter(
        f"{python.file} asks for Python {python.name}, which is not on PATH under a name such as "
        f"python3.{minors_of(python)[0]}; install it, or install uv, which downloads it"
    )


def run(
    command: list[str],
    failure: str,
    variables: dict[str, str] | None = None,
    kind: type[Exception] = NotServable,
    seconds_max: int | None = None,
) -> str:
    """Runs an installer, and returns its output, which also goes to the log. With PYTHONPATH, pip would take the
    packages there for installed ones, which the model then lacks."""
    given = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"} | (variables or {})
    output: dict[str, Any] = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "errors": "replace"}
    began = time.monotonic()
    with subprocess.Popen(command, env=given, **output) as installer:
        try:
            while (written := output_of(installer)) is None:
                disk_reserve.check()
                if seconds_max and time.monotonic() - began > seconds_max:
                    raise kind(f"{failure} within {seconds_max} s")
        finally:
            installer.kill()
    print(written)
    if installer.returncode:
        said = " ".join(written.split())
        raise kind(f"{failure}: {said[max(said.lower().find('error:'), 0) :][:INSTALLER_CHARACTERS_MAX]}")
    return written


def output_of(installer: "subprocess.Popen[str]") -> str | None:
    """None if it is still running after a moment."""
    try:
        return installer.communicate(timeout=LOOK_SECONDS)[0]
    except subprocess.TimeoutExpired:
        return None
