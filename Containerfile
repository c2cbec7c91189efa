# An image with torch, Everstep and the examples' scripts. See docs/integrations/kubernetes.md.
# It runs with any user number, and with a read-only root if /tmp can be written.
# torchtitan 0.4 and 0.5 need PYTHON=3.14.
ARG PYTHON=3.15

FROM python:${PYTHON}-slim AS build
# torch comes first and alone, so that a change of the source does not download it again.
ARG TORCH=torch
RUN python -m venv /opt/venv && /opt/venv/bin/pip install --no-cache-dir $TORCH numpy
COPY . /source
# A bucket needs its client, such as s3fs or gcsfs.
ARG PACKAGES=
RUN /opt/venv/bin/pip install --no-cache-dir /source $PACKAGES

FROM python:${PYTHON}-slim
# Without these, NCCL cannot use InfiniBand or RoCE, and silently falls back to TCP.
RUN apt-get update && apt-get install -y --no-install-recommends libibverbs1 ibverbs-providers \
    && rm -rf /var/lib/apt/lists/*
COPY --from=build /opt/venv /opt/venv
COPY examples/train.py /app/train.py
COPY examples/restart/fsdp_in_memory.py /app/fsdp_in_memory.py
# The user number has no name and no home. Libraries ask for both.
ENV PATH=/opt/venv/bin:$PATH USER=everstep HOME=/tmp
# GKE mounts the GPUs' driver and nvidia-smi here, and expects the image to look for them.
ENV PATH=$PATH:/usr/local/nvidia/bin LD_LIBRARY_PATH=/usr/local/nvidia/lib:/usr/local/nvidia/lib64
USER 65532:65532
# Mount a volume here, or choose another working folder, to keep the checkpoints.
WORKDIR /tmp
CMD ["everstep", "--help"]
