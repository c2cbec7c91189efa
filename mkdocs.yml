# `make site`. The pages are the repository's own files, so their links work in both places.
site_name: Everstep
site_description: A PyTorch training job that keeps stepping while machines, processes and networks under it fail.
docs_dir: build/pages
site_dir: build/site
theme:
  name: material
  font: false # nothing is loaded from elsewhere
  features: [navigation.tabs, navigation.top, content.code.copy, search.highlight]
  palette:
    - { media: "(prefers-color-scheme: light)", scheme: default, primary: indigo }
    - { media: "(prefers-color-scheme: dark)", scheme: slate, primary: indigo }
markdown_extensions:
  - tables
  - pymdownx.highlight
  - pymdownx.superfences
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } } # anchors as GitHub makes them
plugins:
  - search
validation: { links: { anchors: warn } }
nav:
  - Start:
      - README.md
      - docs/how-it-works.md
  - Write a script:
      - docs/training-loop.md
      - docs/data.md
      - docs/checkpoints.md
      - docs/sharded.md
      - docs/memory-and-traffic.md
      - docs/diloco.md
      - docs/trainers.md
      - docs/restart-in-process.md
  - Run a job:
      - docs/run.md
      - docs/slurm.md
      - docs/kubernetes.md
      - docs/gpu.md
      - docs/failover.md
      - docs/lighthouse.md
      - docs/observability.md
  - When something fails:
      - docs/failures.md
      - docs/bad-data.md
      - docs/hangs.md
      - docs/time-limits.md
      - docs/campaign.md
      - docs/troubleshooting.md
  - Look up:
      - docs/command-line.md
      - docs/api.md
      - docs/versions.md
      - SECURITY.md
      - docs/benchmarks.md
      - docs/from-torchft.md
      - docs/from-torchrun-and-nvidia.md
      - CHANGELOG.md
  - Change Everstep:
      - CONTRIBUTING.md
      - docs/ARCHITECTURE.md
      - docs/protocol.md
      - docs/recovery.md
      - docs/testing.md
