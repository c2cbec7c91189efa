# Every target makes .venv first when it is missing or out of date; nothing but Python, make and gcc is assumed.
# The longer recipes are in scripts/, and run from this directory.
SHELL := bash
# Tests start hundreds of processes: each would compile all of our modules anew.
export PYTHONDONTWRITEBYTECODE :=
.SHELLFLAGS := -euo pipefail -c
.DELETE_ON_ERROR:
.DEFAULT_GOAL := help

VENV := .venv
PY := $(VENV)/bin/python
TRAINERS := .venv-trainers
OLDEST := .compat/oldest
OLDEST_TESTS ?= tests/link tests/lighthouse tests/replica_groups/recovery tests/replica_groups/checkpoints tests/launcher/config/test_values.py tests/commands/demo/test_demo.py
# Written last, so a venv without it is half-made. Holds the checkout's path: a venv does not survive being moved.
STAMP := $(VENV)/.installed
PYTEST := -m pytest -n auto --dist worksteal
SOAK_TESTS ?=
# `make compat COMPAT_TORCH=2.15.0` tries that torch; without COMPAT_TORCH constraints.txt says which.
COMPAT_PYTHONS ?= 3.14 3.15
COMPAT_TORCH ?=
COMPAT_TESTS ?=
GPU_PYTHON ?= python3
# torchft has wheels only up to Python 3.13.
TORCHFT_PYTHON ?= python3.11
# `make dist DIST_PYTHON=/opt/conda/bin/python` tries the distributions with another Python.
DIST_PYTHON ?= $(PY)
# `make gpu-emulated EMULATED_TORCHES=2.15.0` runs all GPU tests with that release.
EMULATED_TORCHES ?= 2.16.0 2.15.0

.PHONY: help venv demo quick quick-tests test test-only test-extra extra-tests release-check test-oldest test-oldest-trainers test-torchtitan test-other-trainers test-clusters extra-programs lint sim soak campaign bench bench-venv bench-rival gpu gpu-emulated gpu-wheels docs site dist compat clean distclean FORCE

# A target that is described after ### is listed first, and one with ## below.
help:
	@echo "Everyday commands:"
	@awk -F ':.* ### ' '/^[a-z-]+:.* ### / { printf "  make %-21s %s\n", $$1, $$2 }' $(firstword $(MAKEFILE_LIST))
	@printf "\nLonger tests, benchmarks and releases:\n"
	@awk -F ':.* ## ' '/^[a-z-]+:.* ## / { printf "  make %-21s %s\n", $$1, $$2 }' $(firstword $(MAKEFILE_LIST))

venv: $(STAMP) ## create or refresh .venv with Everstep and its development tools

# The stamp counts only while the interpreter runs and the checkout is where it was.
ifneq ($(wildcard $(STAMP)),)
ifneq ($(shell $(PY) -c pass 2>/dev/null && grep -qxF '$(CURDIR)' $(STAMP) && echo usable),usable)
$(STAMP): FORCE
endif
endif

$(STAMP): pyproject.toml constraints.txt
	@scripts/venv.sh $(VENV) $(STAMP)

demo: $(STAMP) ### resume from memory and on more ranks, then train through a kill with replica groups
	@$(VENV)/bin/everstep demo --mode memory
	@printf '\nNow with replica groups:\n'
	@$(VENV)/bin/everstep demo

quick: $(STAMP) ### lint, the core's tests, and one job through a kill: below a minute
	+@$(MAKE) --no-print-directory --keep-going --jobs 2 lint quick-tests

quick-tests: $(STAMP)
	$(PY) -m pytest tests/core 'tests/replica_groups/faults/test_kill.py::test_three_groups_lose_one_at_this_point_and_no_computed_step[reduction]'

test: $(STAMP) ### lint, and the tests that CI runs, on all cores
	+@$(MAKE) --no-print-directory --keep-going --jobs 2 lint test-only

test-only: $(STAMP)
	$(PY) $(PYTEST)

test-extra: extra-tests ## the tests that need more than Python: a browser, a terminal, trainers, etcd, Prometheus, clusters, emulated GPUs
	$(MAKE) --no-print-directory test-oldest test-oldest-trainers test-torchtitan test-other-trainers gpu-emulated

# An emulated cluster needs the machine to itself.
extra-tests: $(TRAINERS)/.installed $(TRAINERS)/torch-tests .venv-torchft/.installed extra-programs
	$(TRAINERS)/bin/python $(PYTEST) -m extra -o faulthandler_timeout=1800 --ignore tests/clusters
	$(TRAINERS)/bin/python -m pytest -m extra -o faulthandler_timeout=1800 tests/clusters

# `make release-check RELEASE_CHECK=--status` prints what is left; --help lists the other options.
RELEASE_CHECK ?=
release-check: $(STAMP) ## all that a release must pass, in parts; stop it at any time, and it resumes from there
	$(PY) -m tests.release --torches $(EMULATED_TORCHES) $(RELEASE_CHECK)

# Its venv has the oldest releases itself, and takes all else from .venv. `make compat` tries the oldest torch.
test-oldest: $(STAMP) ## the tests that use our dependencies, with the oldest release of each that pyproject.toml allows
	scripts/venv-oldest.sh $(PY) $(OLDEST)
	$(OLDEST)/bin/python $(PYTEST) --release $(OLDEST_TESTS)

# src/everstep/integrations/versions.py names these minimums. All else comes from $(TRAINERS),
# except rich and torchao: Lightning 2.5.1's progress bar and peft 0.17 fail with newer ones.
test-oldest-trainers: $(TRAINERS)/.installed ## the trainers' tests, with the oldest release of each that is supported
	rm -rf $(OLDEST)-trainers
	$(PY) -m venv $(OLDEST)-trainers
	$(TRAINERS)/bin/python -c 'import site; print(f"import site; site.addsitedir({site.getsitepackages()[0]!r})")' \
	  >"$$($(OLDEST)-trainers/bin/python -c 'import site; print(site.getsitepackages()[0])')/rest.pth"
	$(OLDEST)-trainers/bin/python -m pip install --quiet --disable-pip-version-check \
	  transformers==4.57.1 accelerate==1.10.1 datasets==4.4.0 peft==0.17.1 lightning==2.5.1 pytorch-lightning==2.5.1 \
	  rich==14.0.0 torchao==0.13.0
	$(OLDEST)-trainers/bin/python $(PYTEST) -p no:huggingface_hub -m extra -o faulthandler_timeout=1800 \
	  tests/integrations/{test_huggingface.py,huggingface/test_stock.py,huggingface/test_versions.py,lightning_trainer}
	$(OLDEST)-trainers/bin/python $(PYTEST) -p no:huggingface_hub -m "" -o faulthandler_timeout=1800 tests/integrations/memory \
	  -k "at_the_end or resumes_within_a_step or (huggingface and (ddp or from_disk or own_state or (stream and not per_rank)))"

# The releases take turns in one environment.
test-torchtitan: ## the tests of torchtitan 0.4 and 0.5; 6 GB
	$(MAKE) --no-print-directory test-torchtitan-0.4
	$(MAKE) --no-print-directory test-torchtitan-0.5

test-torchtitan-%: FORCE
	scripts/venv-torchtitan.sh .compat/torchtitan $*
	.compat/torchtitan/bin/python -m pytest -m extra -o faulthandler_timeout=1800 tests/integrations/{test_torchtitan_engine.py,memory/test_torchtitan.py}

# Megatron needs a GPU. OLMo-core asks for a torch before 2.14, so its other dependencies are named here.
test-other-trainers: $(STAMP) .venv-gpu/$(firstword $(EMULATED_TORCHES))/.installed ## the recipes for OLMo-core, and for Megatron-Core on emulated GPUs
	scripts/venv-on-top.sh $(PY) .compat/olmo-core
	.compat/olmo-core/bin/python -m pip install --quiet --disable-pip-version-check \
	  cached-path 'filelock<4' dataclass-extensions rich safetensors importlib_resources bettermap pandas
	.compat/olmo-core/bin/python -m pip install --quiet --disable-pip-version-check --no-deps ai2-olmo-core==3.0.0
	.compat/olmo-core/bin/python -m pytest -m extra -o faulthandler_timeout=900 tests/integrations/other_trainers
	scripts/venv-on-top.sh .venv-gpu/$(firstword $(EMULATED_TORCHES))/bin/python .compat/megatron
	.compat/megatron/bin/python -m pip install --quiet --disable-pip-version-check megatron-core==0.21.0
	.compat/megatron/bin/python -m tests.support.fakegpu -m pytest -m gpu -o faulthandler_timeout=900 tests/integrations/other_trainers

test-clusters: $(STAMP) extra-programs ## the tests on Slurm, Kubernetes and the Containerfile; needs root
	$(PY) -m pytest -m extra -o faulthandler_timeout=600 tests/clusters

extra-programs: build/kubernetes/.installed build/azurite/.installed
	@scripts/extra-programs.sh

# This is Microsoft's emulator of Azure's storage.
build/azurite/.installed:
	@command -v npm >/dev/null || { echo "error: npm is missing: install it, and run make again" >&2; exit 1; }
	npm install --prefix $(@D) --silent --no-audit --no-fund --ignore-scripts azurite@3.38.0
	touch $@

# Debian has neither a control plane of Kubernetes nor Helm, and conda-forge has both.
build/kubernetes/.installed:
	@command -v micromamba >/dev/null || \
	  { echo "error: micromamba is missing: install it, and run make again" >&2; exit 1; }
	rm -rf $(@D)
	micromamba create --yes --quiet --prefix $(CURDIR)/$(@D) --override-channels --channel conda-forge \
	  kubernetes-server=1.34 kubernetes-client=1.34 kubernetes-helm=4.2
	touch $@

# An environment of its own: a trainer or a loader must never become a dependency. It sees what .venv has, since torch is large.
$(TRAINERS)/.installed: $(STAMP) bench/rivals/constraints.txt
	scripts/venv-trainers.sh $(VENV) $(TRAINERS)
	touch $@

# If this fails, the test that needs these files is skipped.
$(TRAINERS)/torch-tests: $(TRAINERS)/.installed
	-scripts/torch-tests.sh $@

lint: $(STAMP) ### ruff (rules and format) on all code, and strict mypy on src
	$(PY) -m ruff check
	$(PY) -m ruff format --check
	nice $(PY) -m mypy

# `make sim SEED=7` runs that one and says what happened; SIM="--ranks 3" gives it more options.
SEED ?=
SIM ?=
sim: $(STAMP) ## the protocol in the simulator, a thousand schedules of failures; SEED=7: that one, event by event
	$(PY) -m tests.simulator $(if $(SEED),--seed $(SEED) --trace,--seeds 0:1000) $(SIM)

# `make soak SOAK_TESTS="--one-in 12 --seed 7"` runs a sample. SOAK_TESTS=--every-line injects every fault.
soak: $(STAMP) ## the long tests and the variants; several hours on 2 cores
	$(PY) $(PYTEST) -m "soak and not extra" --hypothesis-profile=soak -o faulthandler_timeout=0 $(SOAK_TESTS)

# Each gets a venv in .compat. Where torch has no CPU build for one, that is several GB of CUDA wheels.
compat: ## the tests on each of COMPAT_PYTHONS that is installed (pythonX.Y, or under pyenv)
	@scripts/compat.sh '$(COMPAT_PYTHONS)' '$(COMPAT_TORCH)' $(COMPAT_TESTS)

BENCHES := $(addprefix launcher/,rendezvous restart monitor step_watch stragglers inprocess) \
	$(addprefix memory/,checkpoints restart_cost directory scale) \
	$(addprefix replica_groups/,timeline steady_state node_cost checkpoints comparison sharded) \
	$(addprefix replica_groups/,recovery live_recovery failures failover lighthouse scale)
bench: $(STAMP) ## measure the tables of docs/reference/benchmarks.md again; `make bench-rival` beside torchft
	@for bench in $(BENCHES); do echo "== bench/$$bench.py"; $(PY) bench/$$bench.py; done
	@echo "== python -m tests.simulator --groups 100000"; $(PY) -m tests.simulator --groups 100000

# The rivals get environments of their own: they must never become dependencies.
bench-venv: .venv-bench/.installed .venv-torchft/.with-torch ## create .venv-torchft, and .venv-bench with NVIDIA's resiliency extension

# This package has no wheel for our Python. The benchmarks use none of its compiled code.
.venv-bench/.installed: $(STAMP) bench/rivals/constraints.txt
	scripts/venv-on-top.sh $(PY) .venv-bench
	.venv-bench/bin/python -m pip install --quiet --disable-pip-version-check psutil nvidia-ml-py defusedxml packaging
	.venv-bench/bin/python -m pip install --quiet --disable-pip-version-check --no-deps -c bench/rivals/constraints.txt \
	  --python-version 3.12 --target $$(echo .venv-bench/lib/python*/site-packages) nvidia-resiliency-ext
	touch $@

# The tests need only torchft's source and its lighthouse.
.venv-torchft/.installed: bench/rivals/constraints.txt
	$(TORCHFT_PYTHON) -m venv --clear $(@D)
	$(@D)/bin/python -m pip install --quiet --disable-pip-version-check --no-deps -c bench/rivals/constraints.txt torchft
	touch $@

.venv-torchft/.with-torch: .venv-torchft/.installed constraints.txt
	$(@D)/bin/python -m pip install --quiet --disable-pip-version-check -c constraints.txt -c bench/rivals/constraints.txt torchft numpy
	touch $@

bench-rival: bench-venv ## compare the cost of a kill with torchft's, both in the same run
	@for bench in recovery kills; do echo "== bench/replica_groups/$$bench.py"; $(PY) bench/replica_groups/$$bench.py --with torchft; done

# `make campaign CAMPAIGN="--failures 15 --model tiny --rivals"` is a short one; --help lists the options.
CAMPAIGN ?=
campaign: .venv-bench/.installed ## fault injection: a language model through injected faults, in turns with torchrun; results in build/campaign
	$(if $(findstring gpt2,$(CAMPAIGN)),.venv-bench/bin/python -m pip install --quiet --disable-pip-version-check -c constraints.txt transformers)
	rm -rf build/campaign
	.venv-bench/bin/python bench/replica_groups/language_model $(CAMPAIGN)

# The machine's own Python: it has the torch with CUDA, and may have no network to make a venv from.
gpu: ## what works on this machine's NVIDIA GPUs: a table, and gpu-report.json; at most 15 minutes, without a network
	$(GPU_PYTHON) bench/gpu.py

# The first of EMULATED_TORCHES runs all GPU tests, and the others only those of NCCL.
gpu-emulated: gpu-all-$(firstword $(EMULATED_TORCHES)) $(EMULATED_TORCHES:%=gpu-nccl-%) ## the GPU tests and the checks of `make gpu`, on GPUs that the CPU emulates; 6 GB for each torch

EMULATED = .venv-gpu/$*/bin/python -m tests.support.fakegpu
NCCL_TESTS := tests/gpu/test_communicators.py tests/gpu/test_flight_recorder.py tests/replica_groups/collectives/test_nccl.py
.PRECIOUS: .venv-gpu/%/.installed gpu-nccl-%

gpu-all-%: gpu-nccl-%
	$(EMULATED) $(PYTEST) -m gpu -o faulthandler_timeout=900 tests/gpu $(NCCL_TESTS:%=--ignore=%)

gpu-nccl-%: .venv-gpu/%/.installed
	$(EMULATED) $(PYTEST) -m gpu -o faulthandler_timeout=900 $(NCCL_TESTS)
	$(EMULATED) -m pytest tests/replica_groups/collectives/test_torch_private.py
	$(EMULATED) bench/gpu.py --slow --report build/gpu-report-$*.json

# A CUDA build of torch, and those of CUDA's headers that it does not bring.
.venv-gpu/%/.installed: pyproject.toml constraints.txt
	python3 -m venv $(@D)
	sed 's/^torch==.*/torch==$*/' constraints.txt >$(@D)/constraints.txt
	$(@D)/bin/python -m pip install --quiet --disable-pip-version-check -c $(@D)/constraints.txt -e . \
	  'nvidia-cuda-crt==13.*' 'nvidia-cuda-cccl==13.*' pytest pytest-xdist hypothesis numpy transformers accelerate datasets lightning deepspeed
	touch $@

gpu-wheels: $(STAMP) ## fill wheels/ with what `make gpu` may miss on a machine without a network
	$(PY) bench/gpu.py --fetch-wheels

docs: $(STAMP) ### regenerate the API page and the tables of docs/ from the code
	$(PY) docs/generate.py

# An environment of its own: what builds the pages is no dependency of Everstep.
.venv-site/.installed: pyproject.toml
	rm -rf .venv-site
	python3 -m venv .venv-site
	.venv-site/bin/python -m pip install --quiet --disable-pip-version-check 'mkdocs-material>=9.5,<10'
	touch $@

# The pages link to each other as they do in the repository, so the site is made of links to its files.
site: .venv-site/.installed ## the documentation as a web site with search, in build/site
	rm -rf build/pages && mkdir -p build/pages
	ln -s $(addprefix $(CURDIR)/,README.md CHANGELOG.md CONTRIBUTING.md SECURITY.md Containerfile LICENSE docs examples) build/pages
	NO_MKDOCS_2_WARNING=1 .venv-site/bin/mkdocs build --strict
	@echo "build/site is ready: python3 -m http.server -d build/site"

dist: $(STAMP) ## wheel and source distribution in dist/; they and the git URL are tried in an empty environment
	@scripts/dist.sh $(PY) $(DIST_PYTHON)

clean: ## remove caches and build output, keep .venv
	rm -rf build dist .mypy_cache .ruff_cache .pytest_cache .hypothesis
	find src tests examples bench docs -name __pycache__ -type d -prune -exec rm -rf {} +

distclean: clean ## clean, and remove the environments
	rm -rf $(VENV) $(TRAINERS) .venv-bench .venv-torchft .venv-site .venv-gpu .compat
