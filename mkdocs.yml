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
  - Home:
      - README.md
      - docs/index.md
  - Getting started:
      - docs/getting-started/install.md
      - docs/getting-started/tutorial.md
      - docs/getting-started/choose-a-mode.md
      - examples/README.md
  - Guides:
      - Train with in-memory checkpoints:
          - docs/guides/memory-checkpoints.md
          - docs/guides/stored-checkpoints.md
          - docs/guides/resize.md
      - Train with replica groups:
          - docs/guides/training-loop.md
          - docs/guides/port.md
          - docs/guides/sharded.md
          - docs/guides/data.md
          - docs/guides/checkpoints.md
          - docs/guides/log-and-validate.md
          - docs/guides/diloco.md
      - Run a job in either mode:
          - docs/guides/run.md
          - docs/guides/restart-in-process.md
          - docs/guides/gpu.md
          - docs/guides/spot.md
          - docs/guides/lighthouse.md
          - docs/guides/campaign.md
          - docs/guides/monitoring.md
          - docs/guides/experiment-trackers.md
          - docs/guides/hangs.md
          - docs/guides/slow-job.md
          - docs/guides/bad-data.md
          - docs/guides/troubleshooting.md
  - Integrations:
      - docs/integrations/slurm.md
      - docs/integrations/kubernetes.md
      - docs/integrations/huggingface.md
      - docs/integrations/accelerate.md
      - docs/integrations/lightning.md
      - docs/integrations/torchtitan.md
      - docs/integrations/other-trainers.md
  - Migrate:
      - docs/migrate/from-torchrun.md
      - docs/migrate/from-torchft.md
      - docs/migrate/from-ft-launcher.md
  - Concepts:
      - docs/concepts/how-it-works.md
      - docs/concepts/batch-and-loss.md
      - docs/concepts/failover.md
      - docs/concepts/security.md
  - Reference:
      - In-memory checkpoints:
          - docs/reference/memory-resume.md
          - docs/reference/memory-storage.md
          - docs/reference/memory-edits.md
          - docs/reference/memory-stages.md
          - docs/reference/memory-objects.md
          - docs/reference/memory-variables.md
          - docs/reference/memory-broken-weights.md
          - docs/reference/memory-skipped-data.md
          - docs/reference/memory-loaders.md
      - Replica groups:
          - docs/reference/loops.md
          - docs/reference/samplers.md
          - docs/reference/checkpointer.md
          - docs/reference/process-groups.md
          - docs/reference/memory-and-traffic.md
          - docs/reference/torchft-names.md
      - Every job:
          - docs/reference/api.md
          - docs/reference/command-line.md
          - docs/reference/exit-codes.md
          - docs/reference/trainers.md
          - docs/reference/launcher.md
          - docs/reference/export.md
          - docs/reference/buckets.md
          - docs/reference/failures.md
          - docs/reference/timeouts.md
          - docs/reference/metrics.md
          - docs/reference/nccl.md
          - docs/reference/high-availability.md
          - docs/reference/clusters.md
      - Project:
          - docs/reference/benchmarks.md
          - docs/reference/compatibility.md
          - docs/reference/glossary.md
          - CHANGELOG.md
          - SECURITY.md
  - Internals:
      - docs/internals/architecture.md
      - docs/internals/protocol.md
      - docs/internals/recovery.md
      - docs/internals/checkpoint-format.md
      - docs/internals/memory-format.md
      - docs/internals/time-limits.md
      - docs/internals/testing.md
      - docs/internals/fault-injection.md
      - CONTRIBUTING.md
