# `make docs` builds the site. A new page needs a line under `nav`, and a link in docs/README.md.
site_name: quorumlog
site_dir: build/site
strict: true
use_directory_urls: false  # so that the pages also open as files
hooks:
  - tests/docs/site_hooks.py

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false  # the default fonts come from another host
  features: [navigation.tabs, navigation.sections, navigation.footer, content.code.copy]
  palette:
    - {media: "(prefers-color-scheme: light)", scheme: default}
    - {media: "(prefers-color-scheme: dark)", scheme: slate}
extra_css: [site.css]

markdown_extensions:
  - pymdownx.escapeall
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true}

# repository/ stands for the root of the repository.
nav:
  - Start:
      - Contents: README.md
      - Tutorial: tutorial.md
      - Concepts: concepts.md
      - When to choose Kafka, RabbitMQ or NATS: choosing.md
  - Guides:
      - Python:
          - Python client: python-client.md
          - Codecs: codecs.md
          - Web servers and notebooks: python-deployment.md
          - Testing with pytest: pytest-plugin.md
          - Examples: examples.md
      - Applications:
          - Build a shop: shop.md
          - Outbox and inbox: outbox.md
          - Django tasks: django.md
      - Queues and topics:
          - Work queues: queues.md
          - Rate limits and keys: queue-limits.md
          - Workers: workers.md
          - Delays, schedules and requests: scheduling.md
          - Transactions: transactions.md
          - Retention and compression: retention.md
          - Compaction and tables: compaction.md
          - Lost, duplicated and late messages: delivery.md
      - Kafka:
          - Kafka clients: kafka.md
          - Share groups: share-groups.md
          - Moving from Kafka: moving-from-kafka.md
      - RabbitMQ:
          - RabbitMQ clients: amqp.md
          - Policies: amqp-policies.md
          - Exchange types: amqp-exchanges.md
          - Streams: amqp-streams.md
          - Management API: management-api.md
          - Permissions: amqp-permissions.md
          - Moving from RabbitMQ: moving-from-rabbitmq.md
      - Other clients:
          - Command line: command-line.md
          - Web console and JSON API: console.md
          - gRPC: grpc.md
          - RocketMQ: rocketmq.md
          - ZeroMQ: zeromq.md
  - Operations:
      - Run a cluster:
          - Cluster operations: cluster.md
          - systemd, Compose and Helm: repository/deploy/README.md
          - Kubernetes: kubernetes.md
          - Outside clients and load balancers: network.md
          - Many cores: many-cores.md
          - Upgrading: upgrading.md
      - Secure it:
          - TLS: tls.md
          - Users and permissions: security.md
          - Single sign-on: single-sign-on.md
          - Quotas: quotas.md
          - Resource limits: resource-limits.md
      - Watch it:
          - Telemetry: telemetry.md
          - Troubleshooting: troubleshooting.md
          - What is watched: health.md
      - Keep its data:
          - Disaster recovery: disaster-recovery.md
          - Backup and restore: backup.md
          - Mirroring: mirror.md
          - Recovering a lost majority: recovery.md
  - Reference:
      - Python API: reference/api.md
      - Commands: reference/cli.md
      - Settings: reference/configuration.md
      - Errors: reference/errors.md
      - Python client reference: python-reference.md
      - Topic reference: topic-reference.md
      - Queue reference: queue-reference.md
      - Kafka reference: kafka-reference.md
      - RabbitMQ reference: amqp-reference.md
      - RocketMQ reference: rocketmq-reference.md
      - Console reference: console-reference.md
      - Backup reference: backup-reference.md
      - Mirror reference: mirror-reference.md
      - Permission reference: security-reference.md
      - Limits: limits.md
      - Performance: performance.md
      - How the comparison is measured: comparison.md
      - Changelog: repository/CHANGELOG.md
  - Design:
      - Core:
          - Architecture: repository/ARCHITECTURE.md
          - Replication: design/replication.md
          - Storage: design/storage.md
          - Transport: design/transport.md
          - Metadata changes: design/metadata.md
          - Reassignment: design/reassignment.md
          - Repair and recovery: design/recovery.md
          - Backup format: design/backup.md
          - Overload: design/overload.md
          - TLS and monitoring: design/operations.md
          - Token logins: design/tokens.md
      - Features:
          - Queues: design/queues.md
          - Timers: design/timers.md
          - Transactions: design/transactions.md
          - Outbox: design/outbox.md
          - AMQP: design/amqp.md
      - Development:
          - Contributing: repository/CONTRIBUTING.md
          - Threat model: repository/SECURITY.md
          - Testing: testing.md
          - Simulators and chaos runs: repository/chaos/README.md
