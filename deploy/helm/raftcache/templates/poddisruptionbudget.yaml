{{- if .Values.podDisruptionBudget.enabled }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "raftcache.metadata" (list . "" "server") | nindent 2 }}
spec:
  # A shard has three replicas by default, however many pods there are.
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "raftcache.selector" (list . "server") | nindent 6 }}
{{- end }}
