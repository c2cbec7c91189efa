#!/bin/bash
# Usage: venv.sh VENV STAMP
# Makes the environment unless it is usable, and installs Everstep with its development tools.
set -euo pipefail

venv=$1
stamp=$2
checkout=$(pwd -P)

find_python() {
  for candidate in python3.14 python3.15 python3; do
    if $candidate -c 'import sys, venv, ensurepip; sys.exit(sys.version_info < (3, 14))' &>/dev/null; then
      echo $candidate
      return
    fi
  done
  echo "error: Everstep needs Python 3.14 or newer with venv and pip." >&2
  echo "       Install it, e.g. 'pyenv install 3.14', and run make again." >&2
  return 1
}

if ! { "$venv/bin/python" -c pass && grep -qxF "$checkout" "$stamp"; } &>/dev/null; then
  python=$(find_python)
  echo "Making $venv with $($python --version); torch is large, this can take a few minutes the first time."
  rm -rf "$venv"
  $python -m venv "$venv"
fi
"$venv/bin/python" -m pip install --quiet --disable-pip-version-check -c constraints.txt -e '.[dev]'
printf '%s\n' "$checkout" >"$stamp"
