#!/bin/bash
# Tests the runner and the native engine with the newest Python and unpinned libraries: `make test-outside PART=newest`.
set -euo pipefail
cd "$(dirname "$0")/../.."
uv=$PWD/.cache/uv/bin/uv
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
packages=(numpy pandas pyarrow scikit-learn xgboost-cpu lightgbm category-encoders feature-engine imbalanced-learn statsmodels
    skops skl2onnx onnxruntime mlflow-skinny fastapi httpx pytest pip setuptools six)
# Other libraries must not hold scikit-learn back, and an old release of theirs without that limit fails to import.
echo scikit-learn >"$folder/overrides.txt"

# uv downloads interpreters from GitHub. Without access to it, conda-forge has them too.
create_environment() {
    "$uv" venv --quiet --clear --python "$1" "$folder/venv" 2>/dev/null || {
        micromamba create --quiet --yes --prefix "$folder/$1" --channel conda-forge "python=$1" &&
            "$uv" venv --quiet --clear --python "$folder/$1/bin/python" "$folder/venv"
    } && "$uv" pip install --quiet --upgrade --only-binary :all: --override "$folder/overrides.txt" \
        --python "$folder/venv" "${packages[@]}"
}

# Some libraries get wheels for a new Python only months after its release.
minor=$("$uv" python list --only-downloads | sed -nE 's/^cpython-3\.([0-9]+)\.[0-9]+-.*/\1/p' | sort -n | tail -n 1)
until create_environment "3.$minor"; do
    echo "Python 3.$minor or its wheels cannot be installed" >&2
    ((--minor >= 13)) || { echo "put python3.13 or later on the PATH, or install micromamba" >&2; exit 1; }
done

unset PYTHONPATH
export PATH=$folder/venv/bin:$PATH
python3 --version
"$uv" pip freeze --python "$folder/venv"

failed=
for suite in libs/engine/python/tests/test_*.py tests/e2e/native_engine/test_{native,native_kinds,native_calls,trees}.py \
    tests/e2e/python_models/test_python_inputs.py tests/e2e/requests/test_values_agree.py; do
    python3 -m pytest --quiet --tb=short "$suite" || failed+=" $(basename "$suite" .py)"
done
[ -z "$failed" ] || { echo "these suites have failed:$failed" >&2; exit 1; }
