apiVersion: v2
name: starling
description: Starling serves, releases and monitors machine-learning models, in one binary
type: application
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.27.0-0"
