# Overrides docker/compose.yml to give all nodes a shared directory for backups.
services:
  n1: { volumes: ["backups:/backups"] }
  n2: { volumes: ["backups:/backups"] }
  n3: { volumes: ["backups:/backups"] }
  n4: { volumes: ["backups:/backups"] }
  n5: { volumes: ["backups:/backups"] }

volumes:
  backups:
