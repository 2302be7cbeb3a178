# Add this to compose.yaml for permissions, with passwords instead of client certificates. See ../README.md.
x-node: &node
  environment:
    QUORUMLOG_TLS_CLIENT_CERTIFICATES: "false"

x-admin: &admin
  environment:
    QUORUMLOG_USER: admin
    QUORUMLOG_PASSWORD: ${ADMIN_PASSWORD:?set it to the password of the user admin}

services:
  node-1: *node
  node-2: *node
  node-3: *node
  cli: *admin
  init:
    <<: *admin
    entrypoint: [sh, -ec]
    command:
      - |
        quorumlog cluster init --expect 3 --timeout 300
        quorumlog acl enable --admin admin
