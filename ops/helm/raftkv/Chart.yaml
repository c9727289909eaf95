apiVersion: v2
name: raftkv
description: A durable, linearizable key-value store that any Redis client can talk to
version: 0.1.0
appVersion: 0.1.0
# The pods are numbered from 1, which is a stable feature since this version.
kubeVersion: ">=1.31.0-0"
