{{- /* A port of the pod and, with several processes, each node's own port of that kind. It takes (list $ PORT). */}}
{{- define "raftcache.policyPorts" -}}
{{- $values := (first .).Values -}}
{{- $step := (($values.settings).listen).port_step | default 10 -}}
- port: {{ last . }}
{{- if gt (int $values.processes) 1 }}
{{- range until (int $values.processes) }}
- port: {{ add1 . | mul $step | add (last $) }}
{{- end }}
{{- end }}
{{- end }}

{{- if (.Values.networkPolicy).enabled }}
{{- $servers := include "raftcache.selector" (list . "server") | fromYaml }}
{{- if and .Values.metrics.serviceMonitor.enabled (not .Values.networkPolicy.monitoring) }}
{{- fail "Add the Prometheus pods to networkPolicy.monitoring. Otherwise the policy blocks metrics.serviceMonitor." }}
{{- end }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{- include "raftcache.metadata" (list . "" "server") | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- toYaml $servers | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {{- toYaml $servers | nindent 14 }}
    # The Jobs and the backups are gRPC clients.
    - from:
        - podSelector:
            matchLabels: {{- omit $servers "app.kubernetes.io/component" | toYaml | nindent 14 }}
      ports: {{- include "raftcache.policyPorts" (list . 7400) | nindent 8 }}
    {{- /* A rule with an empty `from` would admit everybody. */}}
    {{- with .Values.networkPolicy.clients }}
    - from: {{- toYaml . | nindent 8 }}
      ports: {{- include "raftcache.policyPorts" (list $ 7400) | nindent 8 }}
        {{- if $.Values.redis.enabled }}
        - port: 6379
        {{- if $.Values.redis.sentinel.enabled }}
        - port: 26379
        {{- end }}
        {{- end }}
    {{- end }}
    {{- with .Values.networkPolicy.monitoring }}
    - from: {{- toYaml . | nindent 8 }}
      ports: {{- include "raftcache.policyPorts" (list $ 7402) | nindent 8 }}
    {{- end }}
    {{- with .Values.networkPolicy.extraIngress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- end }}
