"""Reads which packages an environment has, without starting its interpreter."""

import glob
import importlib.metadata
import json
import os
from collections.abc import Iterable
from typing import Any
from urllib.parse import unquote, urlsplit

from .declared import normalized, text_of

# `venv` installs these, unless it is told not to.
SEEDS = ("pip", "setuptools")


def site_folders(place: str) -> list[str]:
    return glob.glob(os.path.join(glob.escape(place), "lib", "*", "site-packages"))


def installed(place: str) -> dict[str, str]:
    """The version of each package, by its normalized name."""
    described = (package.metadata for package in importlib.metadata.distributions(path=site_folders(place)))
    return {normalized(facts["Name"]): facts["Version"] for facts in described if facts and "Name" in facts}


def list_of(place: str) -> list[str]:
    """The list that a version stores. In an environment without pip, setuptools is a dependency like any other."""
    packages = installed(place)
    seeds = SEEDS if "pip" in packages else ()
    return sorted(f"{name}=={version}" for name, version in packages.items() if name not in seeds)


def parsed(listed: Iterable[str]) -> dict[str, str]:
    return {normalized(name): version for name, _, version in (line.partition("==") for line in listed)}


def conflicts(place: str, wanted: dict[str, str]) -> list[str]:
    """Words for each package that the environment has in another version. If there is none, the same files have led to
    the same packages, except for those that depend on the machine."""
    found = installed(place)
    differing = [name for name, version in wanted.items() if found.get(name, version) != version]
    return [f"{name} {wanted[name]}, and {found[name]} was installed" for name in differing]


def differences(place: str, wanted: dict[str, str]) -> list[str]:
    """Words for each package that only the list or only the environment has."""
    found = installed(place)
    lacking = [f"lacks {name}" for name in wanted if name not in found]
    return lacking + [f"also has {name}" for name in parsed(list_of(place)) if name not in wanted]


def origins(place: str) -> dict[str, Any]:
    """The direct_url.json of each package that does not come from an index."""
    packages = importlib.metadata.distributions(path=site_folders(place))
    return {one.metadata["Name"]: json.loads(text) for one in packages if (text := one.read_text("direct_url.json"))}


def from_branches(place: str) -> list[str]:
    """The packages that come from a branch or a tag of a repository, whose code can change under the same version."""
    cloned = {name: origin["vcs_info"] for name, origin in origins(place).items() if "vcs_info" in origin}
    return sorted(
        name for name, at in cloned.items() if not at["commit_id"].startswith(at.get("requested_revision", "?"))
    )


def editable_sources(place: str) -> list[str]:
    """The folders outside the environment from which its packages are imported."""
    addresses = [origin["url"] for origin in origins(place).values() if origin.get("dir_info", {}).get("editable")]
    sources = [unquote(urlsplit(address).path) for address in addresses]
    # `setup.py develop` writes these, with a folder and the way from there to the project.
    for folder in site_folders(place):
        links = glob.glob(os.path.join(glob.escape(folder), "*.egg-link"))
        sources += [os.path.join(folder, *text_of(link).splitlines()) for link in links]
    return [source for source in sources if not os.path.realpath(source).startswith(os.path.realpath(place) + os.sep)]
