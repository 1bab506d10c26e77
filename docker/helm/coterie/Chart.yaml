apiVersion: v2
name: coterie
description: A replicated key-value store in one binary
type: application
# Both versions are the version in Cargo.toml. `cargo xtask dist` checks this.
version: 0.2.0
appVersion: "0.2.0"
kubeVersion: ">=1.27.0-0"
keywords: [database, key-value]
