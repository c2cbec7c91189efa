#!/bin/bash
# Usage: venv-oldest.sh PYTHON VENV
# Makes an environment with the oldest release of each dependency. It takes all else from PYTHON.
set -euo pipefail

python=$1
venv=$2

scripts/venv-on-top.sh "$python" "$venv"
"$python" -m tests.oldest_releases >"$venv/requirements.txt"
# pip must not take a package of the other environment for installed.
"$venv/bin/python" -m pip install --quiet --disable-pip-version-check --ignore-installed -r "$venv/requirements.txt"
