apiVersion: v1
kind: Service
metadata:
  {{- include "raftcache.metadata" (list . "" "clients") | nindent 2 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "raftcache.selector" (list . "server") | nindent 4 }}
  ports:
    - {name: client, port: 7400, targetPort: client}
    {{- if .Values.redis.enabled }}
    - {name: redis, port: {{ .Values.redis.port }}, targetPort: redis}
    {{- if .Values.redis.sentinel.enabled }}
    - {name: sentinel, port: {{ .Values.redis.sentinel.port }}, targetPort: sentinel}
    {{- end }}
    {{- end }}
---
apiVersion: v1
kind: Service
metadata: {{- include "raftcache.metadata" (list . "-pods" "server") | nindent 2 }}
spec:
  clusterIP: None
  # Nodes must find each other before any of them is ready.
  publishNotReadyAddresses: true
  selector: {{- include "raftcache.selector" (list . "server") | nindent 4 }}
  ports:
    - {name: client, port: 7400, targetPort: client}
    - {name: peer, port: 7401, targetPort: peer}
    - {name: admin, port: 7402, targetPort: admin}
