#cloud-config
# Makes a virtual machine a node of a secure cluster. Fill in the values below, and give this file
# to each machine as its user data. docs/deployment.md has the steps.
write_files:
  - path: /root/install-coterie
    permissions: "0700"
    content: |
      #!/bin/sh
      set -eu
      # An archive with the files `coterie` and `coterie.service`, and its SHA-256.
      URL=''
      SHA256=''
      # `found` on the first machine. On the others, a join token that the first one has made.
      JOIN=''
      # The machine's zone; the cloud is asked if this is empty.
      ZONE=''

      : "${URL:?fill it in}" "${SHA256:?fill it in}" "${JOIN:?give found, or a join token}"
      [ -n "$ZONE" ] || ZONE=$(cloud-init query v1.availability_zone)
      case $ZONE in '' | None | null) echo "the cloud names no zone: fill in ZONE" >&2; exit 1 ;; esac
      # The address from which the default route leaves. Nothing is sent.
      address=$(ip -4 route get 192.0.2.1 | sed -n 's/.* src \([0-9.]*\).*/\1/p')

      cd "$(mktemp -d)"
      curl --fail --silent --show-error --location --retry 10 --output archive "$URL"
      echo "$SHA256  archive" | sha256sum --check
      tar -xzf archive
      install -m 755 coterie /usr/local/bin/
      install -m 644 coterie.service /etc/systemd/system/
      rm -r "$PWD"
      cd /
      id coterie >/dev/null 2>&1 || useradd --system --shell /usr/sbin/nologin coterie

      umask 077
      cat >/etc/coterie.env <<SETTINGS
      COTERIE_NAME=$(uname -n | cut -d . -f 1)
      COTERIE_ZONE=$ZONE
      COTERIE_LISTEN=0.0.0.0:7400
      COTERIE_ADVERTISE=${address:?the machine has no default route}:7400
      COTERIE_PEER_LISTEN=$address:7401
      SETTINGS
      [ "$JOIN" = found ] || echo "COTERIE_JOIN_TOKEN=$JOIN" >>/etc/coterie.env
      systemctl daemon-reload
      systemctl enable --now coterie
runcmd:
  - [/root/install-coterie]
