"""Fails if the number of `Result<_, String>` in the Rust sources is not the stored one, so that it can only fall."""

import re
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
STORED = ROOT / "tools/string_errors.txt"


def count_in(source: str) -> int:
    count = 0
    for start in re.finditer(r"\bResult<", source):
        depth = 0
        for bracket in re.compile(r"->|[<>]").finditer(source, start.start()):
            depth += {"<": 1, ">": -1, "->": 0}[bracket[0]]
            if depth == 0:
                count += bool(re.search(r",\s*String,?\s*$", source[start.end() : bracket.start()]))
                break
    return count


def main() -> None:
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard", "*.rs"]
    names = subprocess.run(command, cwd=ROOT, check=True, capture_output=True, text=True).stdout.splitlines()
    count = sum(count_in((ROOT / name).read_text()) for name in names if (ROOT / name).exists())
    stored = int(STORED.read_text())
    if count > stored:
        sys.exit(f"The sources have {count} of `Result<_, String>`, and may have {stored}. Give new errors a type.")
    if count < stored:
        sys.exit(f"The sources have only {count} of `Result<_, String>` now. Write that into tools/{STORED.name}.")


if __name__ == "__main__":
    main()
