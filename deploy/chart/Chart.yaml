apiVersion: v2
name: darter
description: An agent on every node, so that an image leaves the registry once
type: application
version: 0.5.0
appVersion: 0.5.0
kubeVersion: ">=1.25.0-0"
