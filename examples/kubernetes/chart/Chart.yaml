apiVersion: v2
name: everstep
description: A fault-tolerant PyTorch training job, with a lighthouse and a Job for each replica group
type: application
version: 0.1.0
kubeVersion: ">=1.30.0-0"
