#!/bin/bash
# Usage: compat.sh 'PYTHON_VERSIONS' 'TORCH_VERSION' [PYTEST_ARGUMENTS]
# Runs the tests on each of those Pythons that is installed. Each gets an environment in .compat.
# If TORCH_VERSION is empty, constraints.txt says which.
set -euo pipefail

versions=$1
torch=$2
shift 2

find_python() {
  for candidate in "python$1" "${PYENV_ROOT:-$HOME/.pyenv}/versions/$1".*/bin/python; do
    if "$candidate" -c 'import venv, ensurepip' &>/dev/null; then
      echo "$candidate"
      return
    fi
  done
  return 1
}

ran=
failed=
for version in $versions; do
  if ! python=$(find_python "$version"); then
    echo "== Python $version is not installed: skipped"
    continue
  fi
  venv=.compat/$version${torch:+-torch$torch}
  mkdir -p .compat
  sed "${torch:+s/^torch==.*/torch==$torch/}" constraints.txt >"$venv.constraints"
  [ -x "$venv/bin/python" ] || "$python" -m venv "$venv"
  "$venv/bin/python" -m pip install --quiet --disable-pip-version-check -c "$venv.constraints" -e '.[dev]'
  echo "== $("$venv/bin/python" --version), torch $("$venv/bin/python" -c 'import torch; print(torch.__version__)')"
  ran+=" $version"
  "$venv/bin/python" -m pytest "$@" || failed+=" $version"
done

if [ -z "$ran" ]; then
  echo "error: none of Python $versions is installed" >&2
  exit 1
fi
if [ -n "$failed" ]; then
  echo "error: the tests failed on Python$failed" >&2
  exit 1
fi
echo "== the tests pass on Python$ran"
