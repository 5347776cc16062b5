"""Reads which packages an environment has, without starting its interpreter."""

import glob
import importlib.metadata
import json
import os
from collections.abc import Iterator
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


def origins(place: str) -> Iterator[dict[str, Any]]:
    """The direct_url.json of each package that does not come from an index."""
    for package in importlib.metadata.distributions(path=site_folders(place)):
        if text := package.read_text("direct_url.json"):
            yield json.loads(text)


def editable_sources(place: str) -> list[str]:
    """The folders outside the environment from which its packages are imported."""
    addresses = [origin["url"] for origin in origins(place) if origin.get("dir_info", {}).get("editable")]
    sources = [unquote(urlsplit(address).path) for address in addresses]
    # `setup.py develop` writes these, with a folder and the way from there to the project.
    for folder in site_folders(place):
        links = glob.glob(os.path.join(glob.escape(folder), "*.egg-link"))
        sources += [os.path.join(folder, *text_of(link).splitlines()) for link in links]
    return [source for source in sources if not os.path.realpath(source).startswith(os.path.realpath(place) + os.sep)]
