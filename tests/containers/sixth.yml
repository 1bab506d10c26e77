# Adds a sixth node to docker/compose.yml, for the scale-out test.
services:
  n6:
    image: ${COTERIE_IMAGE}
    restart: "no"
    networks: { ring: { ipv4_address: "${COTERIE_NETWORK}.16" } }
    ports: ["127.0.0.1:${COTERIE_PORT_6}:7400"]
    volumes: ["n6:/data"]
    environment:
      COTERIE_DATA_DIR: /data
      COTERIE_LISTEN: 0.0.0.0:7400
      COTERIE_PEER_LISTEN: 0.0.0.0:7401
      COTERIE_REQUEST_TIMEOUT: "${COTERIE_REQUEST_TIMEOUT}"
      COTERIE_NAME: n6
      COTERIE_ZONE: c
      COTERIE_SEEDS: peers:7401
      COTERIE_JOIN_TOKEN:

volumes:
  n6:
