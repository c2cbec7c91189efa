# `make site`. The pages are the repository's own files, so their links work in both places.
site_name: Everstep
site_description: A PyTorch training job that keeps stepping while machines, processes and networks under it fail.
docs_dir: build/pages
site_dir: build/site
theme:
  name: material
  font: false # nothing is loaded from elsewhere
  features: [navigation.tabs, navigation.sections, navigation.top, content.code.copy, search.highlight]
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
      - docs/install.md
      - docs/tutorial.md
      - docs/how-it-works.md
      - docs/is-it-for-me.md
      - examples/README.md
      - docs/index.md
  - "Guides: your script":
      - docs/convert.md
      - docs/training-loop.md
      - docs/sharded.md
      - docs/data.md
      - docs/checkpoints.md
      - docs/log-and-validate.md
      - docs/bad-data.md
      - docs/huggingface.md
      - docs/accelerate.md
      - docs/lightning.md
      - docs/torchtitan.md
      - docs/diloco.md
      - docs/restart-in-process.md
  - "Guides: your job":
      - docs/run.md
      - docs/restart-on-spares.md
      - docs/memory-checkpoints.md
      - docs/gpu.md
      - docs/slurm.md
      - docs/kubernetes.md
      - docs/spot.md
      - docs/observability.md
      - docs/timeouts.md
      - docs/campaign.md
      - docs/lighthouse.md
      - docs/upgrade.md
  - Concepts:
      - docs/replica-groups.md
      - docs/batch-and-loss.md
      - docs/failover.md
      - docs/security.md
  - Reference:
      - Your script:
          - docs/api.md
          - docs/reference/convert.md
          - docs/reference/loops.md
          - docs/reference/data.md
          - docs/reference/exact.md
          - docs/reference/checkpoints.md
          - docs/reference/sharded.md
          - docs/trainers.md
          - docs/memory-and-traffic.md
      - Your job:
          - docs/command-line.md
          - docs/failures.md
          - docs/reference/timeouts.md
          - docs/reference/run.md
          - docs/reference/gpu.md
          - docs/reference/failover.md
          - docs/reference/monitoring.md
          - docs/reference/metrics.md
          - docs/reference/campaign.md
      - General:
          - docs/glossary.md
          - docs/benchmarks.md
          - docs/versions.md
          - docs/from-torchft.md
          - docs/from-torchrun-and-nvidia.md
          - CHANGELOG.md
          - docs/reference/upgrade.md
          - SECURITY.md
  - Internals:
      - CONTRIBUTING.md
      - docs/ARCHITECTURE.md
      - docs/protocol.md
      - docs/recovery.md
      - docs/testing.md
