{{- $builtIn := list "admin" "backup" "monitor" "operator" "readonly" "readwrite" }}
{{- $defined := .Values.roles | default dict | keys | sortAlpha }}
{{- range $defined }}
{{- if has . $builtIn }}
{{- fail (printf "roles.%s is built in and cannot be changed. Give your role a different name." .) }}
{{- end }}
{{- end }}
{{- $known := concat $builtIn $defined (.Values.existingRoles | default list) }}
{{- range $name, $user := include "raftcache.users" . | fromJson }}
{{- range $user.roles }}
{{- if not (has . $known) }}
{{- fail (printf "users.%s has the unknown role %q. Choose from %s, or add it to roles or existingRoles." $name . (join ", " $known)) }}
{{- end }}
{{- end }}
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
