#!/bin/bash
# Usage: venv-trainers.sh BASE_VENV VENV
# Makes the environment with the trainers and the loaders that the extra tests use.
set -euo pipefail

base=$1
venv=$2
install=("$venv/bin/python" -m pip install --quiet --disable-pip-version-check -c constraints.txt)

scripts/venv-on-top.sh "$base/bin/python" "$venv"
# This copy of the command starts scripts with the trainers.
sed "1s,.*,#!$(pwd -P)/$venv/bin/python," "$base/bin/everstep" >"$venv/bin/everstep"
chmod +x "$venv/bin/everstep"
# LightningCLI does not support jsonargparse 5.
"${install[@]}" transformers accelerate trl peft bitsandbytes lightning torchdata datasets webdataset tyro einops \
  tensorboard triton wandb 'jsonargparse[signatures]<5' deepspeed expecttest torchao omegaconf diffusers \
  mlflow-skinny sqlalchemy alembic
# These are the clients of Google's and Azure's storages, and an emulator of the first.
"${install[@]}" gcsfs adlfs gcp-storage-emulator
# By the dependencies that they declare, these do not go with the others.
"${install[@]}" -c bench/rivals/constraints.txt --no-deps torchtitan spmd_types torch_checkpointing
"${install[@]}" --no-deps mosaicml-streaming brotli python-snappy cramjam zstd catalogue timm
