#!/bin/bash
# Usage: venv-on-top.sh PYTHON VENV
# Makes an environment that also sees the packages of PYTHON, since torch is large.
set -euo pipefail

python=$1
venv=$2
print_packages="import sysconfig; print(sysconfig.get_path('purelib'))"

rm -rf "$venv"
"$python" -m venv "$venv"
echo "import site; site.addsitedir('$("$python" -c "$print_packages")')" \
  >"$("$venv/bin/python" -c "$print_packages")/everstep.pth"
