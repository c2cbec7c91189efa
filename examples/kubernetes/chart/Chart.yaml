apiVersion: v2
name: everstep
description: A fault-tolerant PyTorch training job, with in-memory checkpoints or with replica groups
type: application
version: 0.1.0
kubeVersion: ">=1.30.0-0"
