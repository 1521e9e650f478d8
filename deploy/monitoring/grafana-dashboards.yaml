---
# Lets Grafana in ../compose.yaml load dashboard.json.
apiVersion: 1
providers:
  - name: raftcache
    type: file
    options:
      path: /etc/grafana/dashboards
