#!/bin/bash
# Usage: dist.sh PYTHON PYTHON_TO_TRY
# Builds the wheel and the source distribution, and tries them and the git URL in an empty environment.
set -euo pipefail

python=$1
python_to_try=$2
pip=(build/try/bin/python -m pip --quiet --disable-pip-version-check)
for_arm64=(install --dry-run --target build/try/arm64 --only-binary :all:
  --platform manylinux_2_28_aarch64 --platform manylinux2014_aarch64)

rm -rf dist build/try
"$python" -m hatchling build

# The three share an environment, since torch is large.
"$python_to_try" -m venv build/try
for source in dist/*.whl dist/*.tar.gz "git+file://$(pwd -P)"; do
  echo "== $source"
  "${pip[@]}" install -c constraints.txt "$source"
  (cd build/try && bin/everstep demo)
  "${pip[@]}" uninstall --yes everstep
done

echo "== wheels of the dependencies for arm64"
# pip evaluates markers for this machine, so it would ask for the CUDA libraries of x86-64. Therefore
# torch is looked up without its dependencies.
"${pip[@]}" "${for_arm64[@]}" --no-deps torch
"$python" -m zipfile --extract dist/*.whl build/try/wheel
sed -n '/^Requires-Dist: torch\|extra ==/d; s/^Requires-Dist: //p' build/try/wheel/*/METADATA >build/try/others.txt
"${pip[@]}" "${for_arm64[@]}" -r build/try/others.txt
rm -rf build/try
