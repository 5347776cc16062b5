"""Gives each installer the settings that the user has made for the other one. Without them, it would ask the public
index for private packages."""

import configparser
import os
import re
import sys
from urllib.parse import quote

from ..errors import NotServable
from . import declared
from .declared import PROJECT, REQUIREMENTS

Variables = dict[str, str]

# The variables of pip and those of uv that have the same meaning. The first one of each side gets the translation.
EQUIVALENTS = [
    (["PIP_INDEX_URL"], ["UV_DEFAULT_INDEX", "UV_INDEX_URL"]),
    (["PIP_EXTRA_INDEX_URL"], ["UV_EXTRA_INDEX_URL", "UV_INDEX"]),
    (["PIP_FIND_LINKS"], ["UV_FIND_LINKS"]),
    (["PIP_TRUSTED_HOST"], ["UV_INSECURE_HOST"]),
    (["PIP_CERT", "REQUESTS_CA_BUNDLE"], ["SSL_CERT_FILE"]),
    (["PIP_CLIENT_CERT"], ["SSL_CLIENT_CERT"]),
]
INDEXES_OF_UV = [*EQUIVALENTS[0][1], *EQUIVALENTS[1][1]]
TRUE = ("1", "on", "t", "true", "y", "yes")
INDEX_IN_REQUIREMENTS = re.compile(r"^\s*(-i|--index-url)", re.MULTILINE)
INDEX_IN_TOML = re.compile(r"^[^#\n]*(?<![\w-])(index-url\s*=|default\s*=\s*true)", re.MULTILINE)


def for_pip(given: Variables) -> Variables:
    """The variables to add to the given ones."""
    added = {"PIP_NO_INDEX": "1"} if is_true(given, "UV_OFFLINE") and not given.get("PIP_NO_INDEX") else {}
    for of_pip, of_uv in EQUIVALENTS:
        values = [given[name] for name in of_uv if given.get(name)]
        if not values or any(map(given.get, of_pip)):
            continue
        name, value = of_pip[0], " ".join(values) if "EXTRA" in of_pip[0] else values[0]
        if name.endswith("INDEX_URL"):
            value = " ".join(address_of(index, given) for index in value.split())
        elif name == "PIP_FIND_LINKS":
            value = value.replace(",", " ")
        elif name == "PIP_TRUSTED_HOST":
            value = re.sub(r"\w+://|/\S*", "", value)
        added[name] = value
    return added


def address_of(index: str, given: Variables) -> str:
    """An index of uv may be written `name=address`, and then has its credentials in other variables."""
    named = re.fullmatch(r"([\w.-]+)=(.+)", index)
    if not named:
        return index
    prefix = "UV_INDEX_" + re.sub(r"\W", "_", named[1]).upper()
    user, password = (quote(given.get(f"{prefix}_{part}", ""), safe="") for part in ("USERNAME", "PASSWORD"))
    return named[2].replace("://", f"://{user}:{password}@", 1) if (user or password) and "@" not in index else named[2]


def for_uv(given: Variables, has_index_in_file: bool) -> tuple[Variables, list[str]]:
    """The variables to add to the given ones, and further options. In uv, a variable overrides the index in the
    model's file, which it does not in pip."""
    added = {}
    for of_pip, of_uv in EQUIVALENTS:
        value = next(filter(None, map(given.get, of_pip)), "").strip()
        if of_uv[0] == "UV_FIND_LINKS":
            # pip skips a folder that does not exist, and uv fails.
            value = ",".join(link for link in value.split() if "://" in link or os.path.exists(link))
        if value and not any(map(given.get, of_uv)) and not (has_index_in_file and of_uv[0] == "UV_DEFAULT_INDEX"):
            added[of_uv[0]] = value.replace("\n", " ")
    if given.get("PIP_PROXY") and not any(given.get(name) for name in ("HTTPS_PROXY", "https_proxy")):
        added["HTTPS_PROXY"] = added["HTTP_PROXY"] = given["PIP_PROXY"]
    has_no_index = is_true(given, "PIP_NO_INDEX") and not any(map(given.get, INDEXES_OF_UV))
    return added, ["--no-index"] if has_no_index else []


def is_true(given: Variables, name: str) -> bool:
    return given.get(name, "").lower() in TRUE


def for_uv_here() -> tuple[Variables, list[str]]:
    """Calls `for_uv` with the settings of this machine and of the model."""
    lists = map(declared.text_of, declared.with_included(REQUIREMENTS))
    tables = map(declared.text_of, ("uv.toml", PROJECT))
    has_index = any(map(INDEX_IN_REQUIREMENTS.search, lists)) or any(map(INDEX_IN_TOML.search, tables))
    return for_uv(pip_configuration() | dict(os.environ), has_index)


def pip_configuration() -> Variables:
    """The settings in pip's files as variables. They are left out if uv has an index in a file of its own."""
    of_uv = [os.environ.get("UV_CONFIG_FILE", ""), "/etc/uv/uv.toml", "/etc/xdg/uv/uv.toml", "~/.config/uv/uv.toml"]
    named = os.environ.get("PIP_CONFIG_FILE", "")
    if named == os.devnull or any(INDEX_IN_TOML.search(declared.text_of(os.path.expanduser(file))) for file in of_uv):
        return {}
    of_user = [] if os.path.isfile(named) else ["~/.pip/pip.conf", "~/.config/pip/pip.conf"]
    files = ["/etc/xdg/pip/pip.conf", "/etc/pip.conf", *of_user, os.path.join(sys.prefix, "pip.conf"), named]
    parser = configparser.RawConfigParser()
    try:
        parser.read(map(os.path.expanduser, files))
    except (configparser.Error, UnicodeError) as error:
        # The error quotes the line, which may have a password.
        raise NotServable(f"{getattr(error, 'source', 'pip.conf')} is not a valid configuration of pip") from None
    settings = [item for section in ("global", "install") if section in parser for item in parser.items(section)]
    return {"PIP_" + key.lstrip("-").upper().replace("-", "_"): value for key, value in settings}


def folders_of_uv(place: str) -> Variables:
    """They lie beside the environment, because a service often cannot write its home folder. Interpreters that are
    there already stay in use."""
    folders = {"UV_CACHE_DIR": "uv-cache"}
    home, environments = os.path.expanduser("~"), os.path.dirname(place)
    if not (os.path.isdir(home) and os.access(home, os.W_OK)) and not os.path.isdir(f"{home}/.local/share/uv/python"):
        folders["UV_PYTHON_INSTALL_DIR"] = "uv-python"
    return {name: os.path.join(environments, folder) for name, folder in folders.items() if not os.environ.get(name)}
