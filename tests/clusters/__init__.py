"""Tests on Slurm and Kubernetes, and of the Helm chart and the Containerfile."""
