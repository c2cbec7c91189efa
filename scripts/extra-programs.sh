#!/bin/bash
# Installs the Debian packages that the extra tests need. On other systems it says what is missing.
set -euo pipefail

for pair in chromium:chromium slurmctld:slurm-wlm munged:munge etcd:etcd-server tmux:tmux \
  bwrap:bubblewrap prometheus:prometheus ip:iproute2 openssl:openssl s3fs:s3fs; do
  program=${pair%:*}
  package=${pair#*:}
  if ! command -v "$program" >/dev/null && ! apt-get install -y --no-install-recommends "$package"; then
    echo "error: $program is missing: install it, and run make again" >&2
    exit 1
  fi
done
