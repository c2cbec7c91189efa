#!/bin/bash
# Usage: torch-tests.sh DIRECTORY
# Fetches two of torch's own tests. No wheel has them, but Debian has torch's source.
set -euo pipefail

target=$(realpath --canonicalize-missing "$1")
work=$PWD/build/apt
apt=(apt-get -o Dir::Etc::sourcelist=/dev/null -o "Dir::Etc::sourceparts=$work/"
  -o "Dir::State::Lists=$work/lists" -o "Dir::Cache=$work/cache")

mkdir -p "$work/lists/partial" "$work/cache/archives/partial"
cd "$work"
sed 's/^Types:.*/Types: deb-src/; s/^Suites:.*/Suites: trixie/; /^$/q' /etc/apt/sources.list.d/debian.sources >debian.sources
"${apt[@]}" update
"${apt[@]}" source --download-only pytorch
mkdir -p "$target"
tar xf pytorch_*.orig.tar.xz -C "$target" --transform 's,.*/,,' --wildcards \
  '*/server/test/local_elastic_agent_test.py' '*/test/distributed/test_store.py'
