#!/bin/bash
# Usage: venv-torchtitan.sh VENV RELEASE
# Makes an environment with torchtitan 0.4 or 0.5, or switches it to that release. Both need grain,
# which has no build for Python 3.15.
set -euo pipefail

venv=$1
release=$2
pip=("$venv/bin/python" -m pip --quiet --disable-pip-version-check)

python3.14 -m venv "$venv"
"${pip[@]}" install torch==2.16.0 torchtitan==0.4.0 pytest hypothesis -e .
if [ "$release" = 0.5 ]; then
  # The releases of attn-gym, torch_remat and torch_checkpointing that 0.5 pins are not on every
  # index. The tests run without the first, and with the others as 0.4 pins them.
  "${pip[@]}" uninstall --yes attn-gym
  "${pip[@]}" install --no-deps torchtitan==0.5.0
  "${pip[@]}" install --no-warn-conflicts datasets==5.2.0 'tokenizers<1' httpx==0.28.1
fi
