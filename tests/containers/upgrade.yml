# Overrides docker/compose.yml to set the image and the maximum protocol version of each node.
services:
  n1:
    image: "${COTERIE_IMAGE_1}"
    environment:
      COTERIE_MAX_PROTOCOL_VERSION: "${COTERIE_PROTOCOL_1}"
      COTERIE_FINALIZE: manual
  n2:
    image: "${COTERIE_IMAGE_2}"
    environment:
      COTERIE_MAX_PROTOCOL_VERSION: "${COTERIE_PROTOCOL_2}"
      COTERIE_FINALIZE: manual
  n3:
    image: "${COTERIE_IMAGE_3}"
    environment:
      COTERIE_MAX_PROTOCOL_VERSION: "${COTERIE_PROTOCOL_3}"
      COTERIE_FINALIZE: manual
  n4:
    image: "${COTERIE_IMAGE_4}"
    environment:
      COTERIE_MAX_PROTOCOL_VERSION: "${COTERIE_PROTOCOL_4}"
      COTERIE_FINALIZE: manual
  n5:
    image: "${COTERIE_IMAGE_5}"
    environment:
      COTERIE_MAX_PROTOCOL_VERSION: "${COTERIE_PROTOCOL_5}"
      COTERIE_FINALIZE: manual
