# Three nodes with mutual TLS and permissions on one machine, a collector, Prometheus and Grafana. See ../README.md.
name: quorumlog

x-quorumlog: &quorumlog
  image: quorumlog:0.9.0
  pull_policy: never # it is built here: an image of that name in a registry is somebody else's
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-node: &node
  <<: *quorumlog
  restart: unless-stopped
  logging: { driver: json-file, options: { max-size: 20m, max-file: "5" } } # Docker's default has no limit
  mem_limit: 2g # a node goes by it; without one, each would count on half of this machine
  stop_grace_period: 90s # to hand leadership over, sync and close
  depends_on:
    certificates: { condition: service_completed_successfully }

x-node-environment: &node-environment
  QUORUMLOG_PEERS: node-1:7170,node-2:7170,node-3:7170
  QUORUMLOG_AMQP_ADDRESS: 0.0.0.0:5671
  QUORUMLOG_MQTT_ADDRESS: 0.0.0.0:8883
  QUORUMLOG_CONSOLE_ADDRESS: 0.0.0.0:7370
  QUORUMLOG_MANAGEMENT_ADDRESS: 0.0.0.0:15672
  QUORUMLOG_SCHEMA_REGISTRY_ADDRESS: 0.0.0.0:8081
  QUORUMLOG_CLIENT_EXTERNAL_ADDRESS: 0.0.0.0:17070 # for gRPC clients on the host
  QUORUMLOG_KAFKA_ADDRESS: 0.0.0.0:9092
  QUORUMLOG_KAFKA_EXTERNAL_ADDRESS: 0.0.0.0:19092 # for Kafka clients on the host
  QUORUMLOG_TLS: /etc/quorumlog/tls
  QUORUMLOG_LOGIN_REQUIRED: "true"
  QUORUMLOG_MIGRATE: ${QUORUMLOG_MIGRATE:-false} # for volumes of an old release: see docs/cluster/upgrading.md
  OTEL_EXPORTER_OTLP_ENDPOINT: http://collector:4317
  OTEL_METRICS_EXPORTER: none # Prometheus scrapes the nodes, and so knows when one is down

x-client: &client
  <<: *quorumlog
  healthcheck: { disable: true }
  environment:
    QUORUMLOG_BOOTSTRAP: node-1:7070,node-2:7070,node-3:7070
    QUORUMLOG_CLIENT_TLS: /etc/quorumlog/tls
    OTEL_EXPORTER_OTLP_ENDPOINT: http://collector:4317
  volumes: ["tls-admin:/etc/quorumlog/tls:ro"]

services:
  # Makes the authority once, and renews the certificates each time it runs. Nobody else has the authority's key.
  certificates:
    <<: *quorumlog
    build: { context: ../.., dockerfile: deploy/Containerfile }
    user: "0:0" # new volumes belong to root
    cap_add: [CHOWN]
    network_mode: none
    healthcheck: { disable: true }
    entrypoint: [sh, -ec]
    command:
      - |
        quorumlog cert /pki --node 1=node-1,localhost --node 2=node-2,localhost --node 3=node-3,localhost --client admin
        chown 10001:10001 /pki/node-*/tls.key /pki/client-*/tls.key
        # For permissions.yaml.
        rm -f /pki/node-*/admin-password
        [ -z "$$ADMIN_PASSWORD" ] || for node in /pki/node-*; do
          (umask 077; printenv ADMIN_PASSWORD > "$$node/admin-password")
          chown 10001:10001 "$$node/admin-password"
        done
    volumes:
      - authority:/pki/authority
      - tls-1:/pki/node-1
      - tls-2:/pki/node-2
      - tls-3:/pki/node-3
      - tls-admin:/pki/client-admin

  node-1:
    <<: *node
    hostname: node-1
    environment:
      <<: *node-environment
      QUORUMLOG_NODE_ID: "1"
      QUORUMLOG_CLIENT_ADVERTISED: node-1:7070
      QUORUMLOG_CLIENT_EXTERNAL_ADVERTISED: localhost:7070
      QUORUMLOG_PEER_ADVERTISED: node-1:7170
      QUORUMLOG_KAFKA_ADVERTISED: node-1:9092
      QUORUMLOG_KAFKA_EXTERNAL_ADVERTISED: localhost:9092
    ports:
      - "127.0.0.1:7070:17070"
      - "127.0.0.1:9092:19092"
      - "127.0.0.1:5671:5671"
      - "127.0.0.1:8883:8883"
      - "127.0.0.1:7370:7370"
      - "127.0.0.1:15672:15672"
      - "127.0.0.1:8081:8081"
    volumes: ["data-1:/var/lib/quorumlog", "tls-1:/etc/quorumlog/tls:ro"]

  node-2:
    <<: *node
    hostname: node-2
    environment:
      <<: *node-environment
      QUORUMLOG_NODE_ID: "2"
      QUORUMLOG_CLIENT_ADVERTISED: node-2:7070
      QUORUMLOG_CLIENT_EXTERNAL_ADVERTISED: localhost:7071
      QUORUMLOG_PEER_ADVERTISED: node-2:7170
      QUORUMLOG_KAFKA_ADVERTISED: node-2:9092
      QUORUMLOG_KAFKA_EXTERNAL_ADVERTISED: localhost:9093
    ports:
      - "127.0.0.1:7071:17070"
      - "127.0.0.1:9093:19092"
      - "127.0.0.1:5672:5671"
      - "127.0.0.1:8884:8883"
      - "127.0.0.1:7371:7370"
      - "127.0.0.1:15673:15672"
      - "127.0.0.1:8082:8081"
    volumes: ["data-2:/var/lib/quorumlog", "tls-2:/etc/quorumlog/tls:ro"]

  node-3:
    <<: *node
    hostname: node-3
    environment:
      <<: *node-environment
      QUORUMLOG_NODE_ID: "3"
      QUORUMLOG_CLIENT_ADVERTISED: node-3:7070
      QUORUMLOG_CLIENT_EXTERNAL_ADVERTISED: localhost:7072
      QUORUMLOG_PEER_ADVERTISED: node-3:7170
      QUORUMLOG_KAFKA_ADVERTISED: node-3:9092
      QUORUMLOG_KAFKA_EXTERNAL_ADVERTISED: localhost:9094
    ports:
      - "127.0.0.1:7072:17070"
      - "127.0.0.1:9094:19092"
      - "127.0.0.1:5673:5671"
      - "127.0.0.1:8885:8883"
      - "127.0.0.1:7372:7370"
      - "127.0.0.1:15674:15672"
      - "127.0.0.1:8083:8081"
    volumes: ["data-3:/var/lib/quorumlog", "tls-3:/etc/quorumlog/tls:ro"]

  # Waits for nodes that have started, not for healthy ones: none is before this has run. A second run changes nothing.
  init:
    <<: *client
    entrypoint: [sh, -ec]
    command:
      - |
        said=$$(quorumlog cluster init --expect 3 --timeout 300)
        echo "$$said"
        # An existing cluster may have clients without ACLs, so it keeps its setting.
        case "$$said" in
          *"already initialized"*) quorumlog acl status ;;
          *) quorumlog acl enable --admin admin --certificate ;;
        esac
    depends_on: [node-1, node-2, node-3]

  # docker compose run --rm cli topic list
  cli:
    <<: *client
    profiles: [cli]
    command: [doctor]

  collector:
    image: docker.io/otel/opentelemetry-collector:0.165.0
    restart: unless-stopped
    command: [--config=/etc/otelcol/config.yaml]
    volumes: ["./collector.yaml:/etc/otelcol/config.yaml:ro"]

  prometheus:
    image: docker.io/prom/prometheus:v3.5.0
    restart: unless-stopped
    command: [--config.file=/etc/prometheus/prometheus.yaml, --storage.tsdb.path=/prometheus]
    ports: ["127.0.0.1:9090:9090"]
    volumes: ["../prometheus:/etc/prometheus:ro", "prometheus:/prometheus"]
    depends_on:
      init: { condition: service_completed_successfully } # or `up --wait` would take its end for a failure

  grafana:
    image: docker.io/grafana/grafana:12.1.0
    restart: unless-stopped
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true" # to look, not to edit
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/quorumlog.json
    ports: ["127.0.0.1:3000:3000"]
    volumes:
      - ../grafana/dashboard.json:/etc/grafana/dashboards/quorumlog.json:ro
      - ../grafana/provider.yaml:/etc/grafana/provisioning/dashboards/quorumlog.yaml:ro
      - ../grafana/datasource.yaml:/etc/grafana/provisioning/datasources/quorumlog.yaml:ro
      - grafana:/var/lib/grafana

volumes:
  authority:
  tls-1:
  tls-2:
  tls-3:
  tls-admin:
  data-1:
  data-2:
  data-3:
  prometheus:
  grafana:
