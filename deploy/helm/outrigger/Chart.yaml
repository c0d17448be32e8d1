apiVersion: v2
name: outrigger
description: The servers of an Outrigger mesh, and the injection of its sidecars
type: application
version: 0.7.0-dev
appVersion: "0.7.0-dev"
# Native sidecars, and `sleep` in a preStop hook.
kubeVersion: ">=1.30.0-0"
