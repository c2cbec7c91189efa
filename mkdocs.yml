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
  - mkdocstrings:
      handlers:
        python:
          paths: [src]
          options: { show_root_heading: true, show_root_full_path: false, show_source: false, members_order: source, heading_level: 2 }
validation: { links: { anchors: warn } }
nav:
  - Start: README.md
  - Write a script:
      - docs/rules.md
      - docs/data.md
      - docs/validation.md
      - docs/checkpoints.md
      - docs/sharded.md
      - docs/diloco.md
      - docs/huggingface.md
      - docs/lightning.md
      - docs/torchtitan.md
      - docs/in-process.md
      - docs/gpu.md
      - docs/gpu-emulation.md
      - docs/migrating-from-torchft.md
  - Run a job:
      - docs/deploy.md
      - docs/launcher.md
      - docs/values.md
      - docs/groups.md
      - docs/clusters.md
      - docs/scale.md
      - docs/security.md
      - docs/observability.md
      - docs/troubleshooting.md
      - docs/upgrade.md
  - When something fails:
      - docs/failures.md
      - docs/hangs.md
      - docs/restarts.md
      - docs/exit-codes.md
      - docs/comparison.md
      - docs/promises.md
  - Look up:
      - docs/api.md
      - Reference: reference.md
      - docs/benchmarks.md
      - Changelog: CHANGELOG.md
  - Change Everstep:
      - CONTRIBUTING.md
      - docs/ARCHITECTURE.md
      - docs/protocol.md
      - docs/rendezvous.md
      - docs/recovery.md
      - docs/soak.md
