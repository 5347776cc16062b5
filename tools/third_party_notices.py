"""Print the licences of all crates that the `starling` binary is built from, with the C libraries inside them."""

import json
import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
LICENCE_FILE = re.compile(r"(licen[cs]es?|copying|copyright|notice|unlicense)([-._].*)?", re.IGNORECASE)
SOURCE_SUFFIXES = {".rs", ".c", ".h", ".py", ".pl", ".go", ".sh"}
RULE = "=" * 100


def cargo(*arguments: str) -> str:
    command = ["cargo", *arguments, "--locked"]
    return subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE, text=True).stdout


def licence_files(folder: Path) -> list[Path]:
    named = (path for path in folder.rglob("*") if LICENCE_FILE.fullmatch(path.name))
    return sorted(path for path in named if path.is_file() and path.suffix not in SOURCE_SUFFIXES)


def main() -> None:
    # Build dependencies count, because OpenSSL's source is one.
    tree = cargo("tree", "--package", "starling-node", "--edges", "normal,build", "--prefix", "none")
    used = set(re.findall(r"^(\S+) v(\S+)", tree, re.MULTILINE))
    packages = json.loads(cargo("metadata", "--format-version", "1"))["packages"]
    crates = [package for package in packages if package["source"] and (package["name"], package["version"]) in used]

    print("Starling is built from the following software. The licence texts follow the list.")
    print("The unchanged source of each crate is at https://crates.io/crates/NAME/VERSION.\n")
    users_by_text = defaultdict(list)
    for crate in crates:
        name, folder = f"{crate['name']} {crate['version']}", Path(crate["manifest_path"]).parent
        files = licence_files(folder)
        if not crate["license"] and not files:
            sys.exit(f"{name} states no licence")
        authors = f"; by {', '.join(crate['authors'])}" if crate["authors"] and not files else ""
        print(f"{name}: {crate['license'] or 'see below'}{authors}")
        for path in files:
            users_by_text[path.read_text(errors="replace").strip()].append(f"{name}, {path.relative_to(folder)}")
    for text, users in users_by_text.items():
        print("", RULE, *users, RULE, "", text, sep="\n")


if __name__ == "__main__":
    main()
