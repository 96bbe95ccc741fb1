apiVersion: v2
name: raftsql
description: A replicated SQL database for Python
type: application
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.30.0-0"
