apiVersion: v2
name: millrace
description: A durable stream store with the S2 and Kafka APIs, on one node or as a cluster
type: application
kubeVersion: ">=1.27.0-0"
# Both versions equal the one in Cargo.toml, which a test checks.
version: 0.9.0
appVersion: 0.9.0
