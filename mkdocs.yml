# `make docs` builds the site. A new page needs a line under `nav`, and a link in docs/README.md.
site_name: quorumlog
site_dir: build/site
strict: true
use_directory_urls: false  # so that the pages also open as files
hooks:
  - dev/docs/site_hooks.py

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
      - Tutorial: start/tutorial.md
      - Concepts: start/concepts.md
      - Ways to read: start/ways-to-read.md
      - When to choose something else: start/choosing.md
  - Guides:
      - Python:
          - Python client: python/python-client.md
          - Codecs: python/codecs.md
          - Web servers and notebooks: python/python-deployment.md
          - Testing with pytest: python/pytest-plugin.md
          - Examples: python/examples.md
      - Applications:
          - Build a shop: applications/shop.md
          - A FastAPI service: applications/fastapi.md
          - Outbox and inbox: applications/outbox.md
          - Databases for the outbox: applications/databases.md
          - Celery: applications/celery.md
          - Django tasks: applications/django.md
          - A log pipeline: applications/log-pipeline.md
          - Test under faults: applications/faults.md
      - Queues and topics:
          - Work queues: messaging/queues.md
          - Rate limits and keys: messaging/queue-limits.md
          - Fair queues: messaging/fair-queues.md
          - Find, retry and remove: messaging/finding.md
          - Workers: messaging/workers.md
          - Long jobs: messaging/long-jobs.md
          - Request and reply: messaging/request-reply.md
          - Delays and schedules: messaging/scheduling.md
          - Transactions: messaging/transactions.md
          - Retention and compression: messaging/retention.md
          - Deleting without accidents: messaging/deleting.md
          - The archive: messaging/archive.md
          - Compaction: messaging/compaction.md
          - Tables: messaging/tables.md
          - Lost, duplicated and late messages: messaging/delivery.md
      - Kafka:
          - Kafka clients: kafka/kafka.md
          - Share groups: kafka/share-groups.md
          - Schema registry: kafka/schema-registry.md
          - Moving from Kafka: kafka/moving-from-kafka.md
      - RabbitMQ:
          - RabbitMQ clients: rabbitmq/amqp.md
          - Policies: rabbitmq/amqp-policies.md
          - Exchange types: rabbitmq/amqp-exchanges.md
          - Streams: rabbitmq/amqp-streams.md
          - Management API: rabbitmq/management-api.md
          - Permissions: rabbitmq/amqp-permissions.md
          - Moving from RabbitMQ: rabbitmq/moving-from-rabbitmq.md
      - Other clients:
          - Command line: clients/command-line.md
          - MQTT: clients/mqtt.md
          - An MQTT fleet: clients/mqtt-fleet.md
          - Web console and JSON API: clients/console.md
          - gRPC: clients/grpc.md
          - Full gRPC API: clients/grpc-full-api.md
          - RocketMQ: clients/rocketmq.md
          - ZeroMQ: clients/zeromq.md
  - Operations:
      - Run a cluster:
          - Cluster operations: cluster/cluster.md
          - Hosts: cluster/hosts.md
          - systemd, Compose and Helm: repository/deploy/README.md
          - Kubernetes: cluster/kubernetes.md
          - Outside clients and load balancers: cluster/network.md
          - Many cores: cluster/many-cores.md
          - Upgrading: cluster/upgrading.md
          - Upkeep: cluster/upkeep.md
      - Secure it:
          - TLS: security/tls.md
          - Users and permissions: security/security.md
          - Single sign-on: security/single-sign-on.md
          - Identity providers: security/identity-providers.md
          - Quotas: security/quotas.md
          - Resource limits: security/resource-limits.md
      - Watch it:
          - Telemetry: monitoring/telemetry.md
          - Troubleshooting: monitoring/troubleshooting.md
          - What is watched: monitoring/health.md
      - Keep its data:
          - Disaster recovery: recovery/disaster-recovery.md
          - Backup and restore: recovery/backup.md
          - Mirroring: recovery/mirror.md
          - MQTT after a disaster: recovery/mqtt.md
          - Recovering a lost majority: recovery/recovery.md
  - Reference:
      - Python API: reference/api.md
      - Commands: reference/cli.md
      - Settings: reference/configuration.md
      - Errors: reference/errors.md
      - Metrics: reference/metrics.md
      - Python client reference: reference/python.md
      - Topic reference: reference/topics.md
      - Queue reference: reference/queues.md
      - Scheduling reference: reference/scheduling.md
      - Kafka reference: reference/kafka.md
      - RabbitMQ reference: reference/amqp.md
      - Software that was tried: reference/software.md
      - RocketMQ reference: reference/rocketmq.md
      - Console reference: reference/console.md
      - Backup reference: reference/backup.md
      - Mirror reference: reference/mirror.md
      - Permission reference: reference/security.md
      - Routes between teams: reference/routes.md
      - Limits: reference/limits.md
      - Performance: reference/performance.md
      - Changelog: repository/CHANGELOG.md
  - For contributors:
      - Core:
          - Architecture: repository/ARCHITECTURE.md
          - Replication: contributors/replication.md
          - Storage: contributors/storage.md
          - Transport: contributors/transport.md
          - Metadata changes: contributors/metadata.md
          - Reassignment: contributors/reassignment.md
          - Repair and recovery: contributors/recovery.md
          - Backup format: contributors/backup.md
          - Archive format: contributors/archive.md
          - Archiver: contributors/archiver.md
          - Iceberg table: contributors/iceberg.md
          - Overload: contributors/overload.md
          - TLS and monitoring: contributors/operations.md
          - Token logins: contributors/tokens.md
      - Features:
          - Queues: contributors/queues.md
          - Jobs: contributors/jobs.md
          - Timers: contributors/timers.md
          - Transactions: contributors/transactions.md
          - Outbox: contributors/outbox.md
          - AMQP: contributors/amqp.md
          - MQTT: contributors/mqtt.md
          - Schema registry: contributors/schema-registry.md
      - Development:
          - Contributing: repository/CONTRIBUTING.md
          - Threat model: repository/SECURITY.md
          - Testing: contributors/testing.md
          - Benchmarks: contributors/benchmarks.md
          - Simulators and chaos runs: repository/chaos/README.md
