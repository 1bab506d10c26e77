"""The synchronous client. All modules except `_runtime` are generated from `coterie.aio`."""
