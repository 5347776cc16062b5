"""Compares versions with specifiers such as `>=1.2,<2`. The interpreter may lack the package `packaging`."""

import operator
import re

CLAUSE = re.compile(r"\s*(===|==|!=|~=|<=|>=|<|>)\s*v?(\d[\w.+!*-]*)\s*")
ORDERS = {"<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge}


def release(version: str) -> tuple[int, ...]:
    """The numbers at the start of a version, filled up with zeros: (1, 7, 0, 0) for `1.7rc1`."""
    found = re.match(r"\d{1,20}(\.\d{1,20})*", version)
    numbers = tuple(map(int, found[0].split("."))) if found else ()
    return numbers + (0,) * (4 - len(numbers))


def minor(version: str) -> str:
    """`3.12` for `3.12.1`."""
    return ".".join(map(str, release(version)[:2]))


def is_version(installed: str, wanted: str) -> bool:
    """Whether the version is the pinned one: `1.0` is 1.0.0, `2.*` is 2.7.1, and `2.7.1` is 2.7.1+cu121."""
    if "+" not in wanted:
        installed = installed.partition("+")[0]
    if wanted.endswith(".*"):
        return f"{installed}.".startswith(wanted[:-1])
    return re.sub(r"(\.0)+$", "", installed) == re.sub(r"(\.0)+$", "", wanted)


def is_valid(specifier: str) -> bool:
    return all(CLAUSE.fullmatch(clause) for clause in specifier.split(",") if clause.strip())


def satisfies(version: str, specifier: str) -> bool:
    """A pre-release is ordered like its final release."""
    return all(meets(version, sign, bound) for sign, bound in CLAUSE.findall(specifier))


def meets(version: str, sign: str, bound: str) -> bool:
    if sign in ORDERS:
        return bool(ORDERS[sign](release(version), release(bound)))
    if sign == "~=":
        fixed = max(len(re.findall(r"\.\d", bound)), 1)
        return release(version) >= release(bound) and release(version)[:fixed] == release(bound)[:fixed]
    return is_version(version, bound) == (sign != "!=")
