"""Keep every dependency's features the same, whichever crate of the workspace is built.

Cargo resolves features for the packages that are named on its command line, so
`cargo test -p X` would rebuild each dependency that another member uses with more features.
Every member depends on `workspace-hack`, and this script lists those dependencies there.

    python3 tools/unify_features.py           rewrites libs/workspace-hack/Cargo.toml
    python3 tools/unify_features.py --check   fails if a member would rebuild a dependency

cargo-hakari does the same, but takes minutes to compile and has no package on PyPI.
"""

import json
import re
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parent.parent
MANIFEST = ROOT / "libs/workspace-hack" / "Cargo.toml"
MARKER = "# The rest of this file is written by tools/unify_features.py.\n"
DEMO = ["--package", "starling-node", "--package", "starling-chaos", "--no-default-features"]
TREE_LINE = re.compile(r"(?P<indent>[ |`-]*)(?P<name>\S+) v(?P<version>\S+)(?P<notes>.*)@(?P<features>\S*)")
ROUNDS_MAX = 10


class Crate(NamedTuple):
    # Build scripts and procedural macros get their own copy of a crate, with its own features.
    for_build: bool
    name: str
    version: str


def cargo(*arguments: str) -> str:
    return subprocess.run(["cargo", *arguments], cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True).stdout


def resolved_features(selection: list[str], target: str) -> dict[Crate, str]:
    """Return the features that Cargo gives to each third-party crate for this selection of members."""
    tree = cargo("tree", "--quiet", "--charset", "ascii", "--format", "{p}@{f}", "--target", target, *selection)
    features = {}
    # For each depth of the tree: whether the crates listed there are compiled for the build.
    for_build = {0: False}
    is_build_crate: dict[int, bool] = {}
    for line in tree.splitlines():
        if "[" in line:
            depth = line.index("[") // 4
            for_build[depth + 1] = is_build_crate[depth] or "[build-dependencies]" in line
        elif found := TREE_LINE.match(line):
            depth = len(found["indent"]) // 4
            is_build_crate[depth] = for_build[depth + 1] = for_build[depth] or "(proc-macro)" in found["notes"]
            if str(ROOT) not in found["notes"]:
                features[Crate(is_build_crate[depth], found["name"], found["version"])] = found["features"]
    return features


def differences() -> dict[Crate, str]:
    """Return the crates that some selection resolves differently, with their features in the whole workspace."""
    target = subprocess.run(["rustc", "--print", "host-tuple"], check=True, capture_output=True, text=True)
    members = json.loads(cargo("metadata", "--no-deps", "--format-version", "1"))["packages"]
    whole = resolved_features(["--workspace"], target.stdout.strip())
    return {
        crate: whole[crate]
        for selection in [DEMO, *(["--package", member["name"]] for member in members)]
        for crate, features in resolved_features(selection, target.stdout.strip()).items()
        if features != whole[crate]
    }


def dependency_tables(crates: dict[Crate, str]) -> str:
    text = ""
    for for_build, title in [(False, "dependencies"), (True, "build-dependencies")]:
        text += f"\n[{title}]\n"
        for crate, features in sorted(item for item in crates.items() if item[0].for_build == for_build):
            major, minor = crate.version.split(".")[:2]
            series = f"0.{minor}" if major == "0" else major
            text += (
                f'{crate.name}-{series.replace(".", "-")} = {{ package = "{crate.name}", version = "{series}", '
                f"default-features = false, features = {json.dumps(features.split(','))} }}\n"
            )
    return text


def rewrite() -> None:
    head = MANIFEST.read_text().partition(MARKER)[0] + MARKER
    crates: dict[Crate, str] = {}
    for _ in range(ROUNDS_MAX):
        MANIFEST.write_text(head + dependency_tables(crates))
        if not (found := differences()):
            return
        crates |= found
    sys.exit(f"the features still differ after {ROUNDS_MAX} rounds")


def check() -> None:
    if names := sorted({crate.name for crate in differences()}):
        sys.exit(f"`cargo test -p …` would rebuild {', '.join(names)}; run `python3 tools/unify_features.py`")


if __name__ == "__main__":
    if sys.argv[1:] not in ([], ["--check"]):
        sys.exit(__doc__)
    check() if sys.argv[1:] else rewrite()
