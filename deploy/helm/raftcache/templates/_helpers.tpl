{{/*
The first part of every object's name. It is a valid name of a Service, and leaves room for the longest suffix within
63 characters. A name that must be changed for that gets a hash, so that two releases never share their volumes.
*/}}
{{- define "raftcache.name" -}}
{{- $name := contains "raftcache" .Release.Name | ternary .Release.Name (print .Release.Name "-raftcache") -}}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,44}$" $name) -}}
{{- $stem := regexReplaceAll "^[0-9]" $name "r${0}" | replace "." "-" | trunc 38 | trimSuffix "-" -}}
{{- $name = print $stem "-" (sha256sum .Release.Name | trunc 6) -}}
{{- end -}}
{{ .Values.fullnameOverride | default $name }}
{{- end }}

{{/* The DNS name of the Service for clients. */}}
{{- define "raftcache.host" -}}
{{ include "raftcache.name" . }}.{{ .Release.Namespace }}.svc
{{- end }}

{{/* The DNS domain in which each pod has its name. */}}
{{- define "raftcache.podDomain" -}}
{{ include "raftcache.name" . }}-pods.{{ .Release.Namespace }}.svc
{{- end }}

{{- define "raftcache.tlsSecret" -}}
{{ .Values.tls.existingSecret | default (print (include "raftcache.name" .) "-tls") }}
{{- end }}

{{/* The name of the Secret with a user's password. It takes (list $ USER). */}}
{{- define "raftcache.userSecret" -}}
{{- $ := first . -}}
{{ (get $.Values.users (last .)).existingSecret | default (print (include "raftcache.name" $) "-user-" (last .)) }}
{{- end }}

{{/* The users as JSON, without those of features that are off. */}}
{{- define "raftcache.users" -}}
{{- $users := .Values.users }}
{{- if not .Values.backup.enabled }}{{ $users = omit $users "backup" }}{{ end }}
{{- if not .Values.metrics.serviceMonitor.enabled }}{{ $users = omit $users "prometheus" }}{{ end }}
{{- toJson $users }}
{{- end }}

{{/* The labels that select a component. It takes (list $ COMPONENT). */}}
{{- define "raftcache.selector" -}}
app.kubernetes.io/name: raftcache
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* An object's name, namespace and labels; more labels may follow. It takes (list $ NAME_SUFFIX COMPONENT). */}}
{{- define "raftcache.metadata" -}}
{{- $ := first . -}}
name: {{ include "raftcache.name" $ }}{{ index . 1 }}
namespace: {{ $.Release.Namespace | quote }}
labels:
  {{- include "raftcache.selector" . | nindent 2 }}
  app.kubernetes.io/version: {{ $.Chart.AppVersion | quote }}
  app.kubernetes.io/managed-by: {{ $.Release.Service }}
  helm.sh/chart: {{ print $.Chart.Name "-" $.Chart.Version | replace "+" "_" }}
{{- end }}

{{/* The labels of a component's pods. It takes (list $ COMPONENT). */}}
{{- define "raftcache.podLabels" -}}
{{ merge (include "raftcache.selector" . | fromYaml) ((first .).Values.podLabels | default dict) | toYaml }}
{{- end }}

{{/* The fields that all pods share. */}}
{{- define "raftcache.pod" -}}
automountServiceAccountToken: false
{{- /* The variables of a Service named raftcache would look like settings. */}}
enableServiceLinks: false
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- range $field, $value := pick .Values "imagePullSecrets" "nodeSelector" "tolerations" "priorityClassName" }}
{{- if $value }}
{{ dict $field $value | toYaml }}
{{- end }}
{{- end }}
{{- end }}

{{/* The fields that all containers share. */}}
{{- define "raftcache.container" -}}
{{- $repository := required "Set image.repository to the repository to which you have pushed the image." .Values.image.repository -}}
{{- if regexMatch ":[^/@]*$" $repository -}}
{{- fail "image.repository must not include a tag. Set the tag in image.tag." -}}
{{- end -}}
image: "{{ $repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext: {{- toYaml .Values.securityContext | nindent 2 }}
{{- end }}

{{/* The spec of a claim. It takes a value with `size` and `storageClass`. */}}
{{- define "raftcache.claim" -}}
accessModes: [ReadWriteOnce]
{{- with .storageClass }}
storageClassName: {{ quote . }}
{{- end }}
resources:
  requests:
    storage: {{ .size }}
{{- end }}

{{/* The variables with which the `raftcache` command reaches the cluster as a user. It takes (list $ USER). */}}
{{- define "raftcache.clientEnv" -}}
{{- $ := first . -}}
{{- $endpoints := list -}}
{{- range until (int $.Values.replicaCount) -}}
{{- $endpoints = printf "%s-%d.%s:7400" (include "raftcache.name" $) . (include "raftcache.podDomain" $) | append $endpoints -}}
{{- end -}}
- {name: RAFTCACHE_ENDPOINTS, value: {{ join "," $endpoints | quote }}}
- {name: RAFTCACHE_USER, value: {{ last . }}}
- {name: RAFTCACHE_PASSWORD_FILE, value: /run/raftcache/passwords/{{ last . }}}
{{- if $.Values.tls.enabled }}
- {name: RAFTCACHE_CA, value: /run/raftcache/ca.crt}
{{- else }}
- {name: RAFTCACHE_ALLOW_PLAINTEXT, value: "true"}
{{- end }}
{{- end }}

{{/*
The volume for /run/raftcache: reconcile.py, the authority's certificate and passwords, but not the nodes' key.
It takes (list $ CONFIG_MAP_SUFFIX USERS). Argo CD runs the shrink hook before the first install too, without Secrets.
*/}}
{{- define "raftcache.clientVolume" -}}
{{- $ := first . -}}
{{- $optional := eq (index . 1) "-shrink" -}}
projected:
  defaultMode: 0440
  sources:
    - configMap:
        name: {{ include "raftcache.name" $ }}{{ index . 1 }}
    - secret:
        name: {{ include "raftcache.tlsSecret" $ | quote }}
        optional: {{ $optional }}
        items: [{key: ca.crt, path: ca.crt}]
    {{- range last . }}
    - secret:
        name: {{ include "raftcache.userSecret" (list $ .) | quote }}
        optional: {{ $optional }}
        items: [{key: password, path: passwords/{{ . }}}]
    {{- end }}
{{- end }}
