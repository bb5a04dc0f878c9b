apiVersion: v2
name: kvstore
description: A sharded, strongly consistent key-value store, with TLS and authentication
type: application
version: 0.7.0
appVersion: 0.7.0
kubeVersion: ">=1.28.0-0"
