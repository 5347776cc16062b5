apiVersion: v2
name: starling
description: Serves machine-learning models on a cluster of equal peers, with TLS, tokens and autoscaling
type: application
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.27.0-0"
