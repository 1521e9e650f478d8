---
# The settings of Prometheus in ../compose.yaml.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alerts.yaml]
scrape_configs:
  - job_name: raftcache
    honor_labels: true
    # A fixed list, because a node that is down must stay a target to raise an alert.
    static_configs:
      - targets: ["n1:7402", "n2:7402", "n3:7402"]
