{{- $job := printf "raftcache/%s/%s" .Release.Namespace .Release.Name }}
{{- $monitor := .Values.metrics.serviceMonitor }}
{{- $rule := .Values.metrics.prometheusRule }}
{{- if $monitor.enabled }}
{{- $secret := include "raftcache.userSecret" (list . "prometheus") }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "raftcache.metadata" (list . "" "metrics") | nindent 2 }}
    {{- with $monitor.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  selector:
    matchLabels: {{- include "raftcache.selector" (list . "server") | nindent 6 }}
  endpoints:
    - port: admin
      path: /metrics
      interval: {{ $monitor.interval }}
      # A pod with several nodes names each of them.
      honorLabels: true
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ $job }}}
        # A pod keeps its name when it restarts, but not its address.
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
      basicAuth:
        username: {name: {{ $secret | quote }}, key: username}
        password: {name: {{ $secret | quote }}, key: password}
      {{- if .Values.tls.enabled }}
      scheme: https
      tlsConfig:
        serverName: {{ include "raftcache.host" . }}
        ca:
          secret: {name: {{ include "raftcache.tlsSecret" . | quote }}, key: ca.crt}
      {{- end }}
{{- end }}

{{- if $rule.enabled }}
{{- if not $monitor.enabled }}
{{- fail "metrics.prometheusRule requires metrics.serviceMonitor, because the alerts use the metrics that it collects." }}
{{- end }}
{{- /* Every selector gets this release's job, so that two releases do not both report each other's problems. */}}
{{- $rules := .Files.Get "files/alerts.yaml" | fromYaml }}
{{- range $rules.groups }}
{{- range .rules }}
{{- $expr := regexReplaceAll `\b(raftcache_\w+|process_\w+|up)\b` .expr (printf `${1}{job=%q}` $job) }}
{{- $_ := set . "expr" (replace "}{" "," $expr) }}
{{- if $rule.runbookBaseUrl }}
{{- $_ = set .annotations "runbook_url" (print (trimSuffix "/" $rule.runbookBaseUrl) "/" .annotations.runbook_path) }}
{{- end }}
{{- end }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "raftcache.metadata" (list . "" "metrics") | nindent 2 }}
    {{- with $rule.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec: {{- toYaml $rules | nindent 2 }}
{{- end }}
