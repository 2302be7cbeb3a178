global:
  scrape_interval: 5s
  evaluation_interval: 15s

rule_files: [alerts.yaml]

scrape_configs:
  # The alerts and the dashboard take each job whose name begins with "quorumlog" for one cluster.
  - job_name: quorumlog
    static_configs:
      - targets: ["node-1:7270", "node-2:7270", "node-3:7270"]
