{{- range $name, $user := include "raftcache.users" . | fromJson }}
{{- if not $user.existingSecret }}
{{- $old := lookup "v1" "Secret" $.Release.Namespace (include "raftcache.userSecret" (list $ $name)) }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "raftcache.metadata" (list $ (print "-user-" $name) "user") | nindent 2 }}
  annotations:
    # The volumes outlive the release, and so must the passwords of the cluster on them.
    helm.sh/resource-policy: keep
type: kubernetes.io/basic-auth
data:
  username: {{ b64enc $name | quote }}
  password: {{ dig "data" "password" (randAlphaNum 40 | b64enc) $old | quote }}
{{- end }}
{{- end }}
