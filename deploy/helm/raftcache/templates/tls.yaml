{{- $name := include "raftcache.name" . }}
{{- $host := include "raftcache.host" . }}
{{- $pods := print "*." (include "raftcache.podDomain" .) }}
{{- $domain := print "." .Values.clusterDomain }}
{{- $names := list $pods (print $pods $domain) $name (trimSuffix ".svc" $host) $host (print $host $domain) "localhost" }}
{{- $names = concat $names .Values.tls.extraNames }}

{{- if and .Values.tls.existingSecret .Values.tls.issuerRef }}
{{- fail "Set only one of tls.existingSecret and tls.issuerRef." }}

{{- else if .Values.tls.issuerRef }}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {{- include "raftcache.metadata" (list . "" "tls") | nindent 2 }}
spec:
  secretName: {{ $name }}-tls
  issuerRef: {{- toYaml .Values.tls.issuerRef | nindent 4 }}
  commonName: {{ $name }}
  dnsNames: {{- toYaml $names | nindent 4 }}
  usages: [digital signature, key encipherment, server auth, client auth]

{{- else if not .Values.tls.existingSecret }}
{{- /* The authority is created once. The certificate is issued again if it is missing, or its names have changed. */}}
{{- $ca := dict }}
{{- with (lookup "v1" "Secret" .Release.Namespace (print $name "-ca")).data }}
{{- $ca = buildCustomCert (get . "tls.crt") (get . "tls.key") }}
{{- else }}
{{- $ca = genCA (print $name " authority") 3650 }}
{{- end }}
{{- $checksum := print $names $ca.Cert | sha256sum }}
{{- $old := lookup "v1" "Secret" .Release.Namespace (print $name "-tls") }}
{{- $data := $old.data }}
{{- if ne $checksum (dig "metadata" "annotations" "checksum/request" "" $old) }}
{{- $new := genSignedCert $name (list "127.0.0.1") $names 3650 $ca }}
{{- $data = dict "tls.crt" (b64enc $new.Cert) "tls.key" (b64enc $new.Key) "ca.crt" (b64enc $ca.Cert) }}
{{- end }}
---
# The authority's key. No pod mounts it.
apiVersion: v1
kind: Secret
metadata:
  {{- include "raftcache.metadata" (list . "-ca" "tls") | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
type: kubernetes.io/tls
data:
  tls.crt: {{ b64enc $ca.Cert }}
  tls.key: {{ b64enc $ca.Key }}
---
# The authority's certificate, for clients.
apiVersion: v1
kind: ConfigMap
metadata: {{- include "raftcache.metadata" (list . "-ca" "tls") | nindent 2 }}
data:
  ca.crt: {{ quote $ca.Cert }}
---
apiVersion: v1
kind: Secret
metadata:
  {{- include "raftcache.metadata" (list . "-tls" "tls") | nindent 2 }}
  annotations:
    checksum/request: {{ quote $checksum }}
type: kubernetes.io/tls
data: {{- toYaml $data | nindent 2 }}
{{- end }}
