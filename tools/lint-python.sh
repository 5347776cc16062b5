#!/bin/sh
# Runs ruff on every Python file and mypy on those that are not tests, except the files in unlinted-python.txt.
# That list holds the files that are older than these checks. Never add to it.
set -eu
cd "$(dirname "$0")/.."
export PYTHONPATH=.cache/linters
files=$(git ls-files --cached --others --exclude-standard '*.py' | grep --invert-match --line-regexp --fixed-strings --file tools/unlinted-python.txt)
.cache/linters/bin/ruff check --quiet $files
.cache/linters/bin/ruff format --quiet --diff $files

# Scripts import their neighbours by name, so each folder is checked on its own.
sources=$(echo "$files" | grep --invert-match --extended-regexp '(^|/)tests/|/test_[^/]*$')
for folder in $(dirname $sources | sort -u); do
    python3 -m mypy --no-error-summary $(echo "$sources" | grep "^$folder/[^/]*$")
done
