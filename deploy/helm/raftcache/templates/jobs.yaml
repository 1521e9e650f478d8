{{- /* The spec of a Job that runs a step of reconcile.py. It takes (list $ STEP CONFIG_MAP_SUFFIX USERS). */}}
{{- define "raftcache.job" -}}
{{- $ := first . -}}
{{- $step := index . 1 -}}
{{- $values := pick $.Values "replicaCount" "processes" "shards" "confirmLoss" -}}
{{- /* Helm removes a value that is left empty. */ -}}
{{- range list "clusterSettings" "namespaces" "roles" -}}
{{- $_ := set $values . (get $.Values . | default dict) -}}
{{- end -}}
{{- $_ := set $values "name" (include "raftcache.name" $) -}}
{{- $_ = set $values "domain" (include "raftcache.podDomain" $) -}}
{{- $_ = set $values "users" (include "raftcache.users" $ | fromJson) -}}
{{- $_ = set $values "restore" $.Values.backup.restore.enabled -}}
activeDeadlineSeconds: 86400
podFailurePolicy:
  rules:
    # The cluster has refused a change.
    - action: FailJob
      onExitCodes: {operator: In, values: [6]}
template:
  metadata:
    labels: {{- include "raftcache.podLabels" (list $ $step) | nindent 6 }}
    {{- with $.Values.jobs.podAnnotations }}
    annotations: {{- toYaml . | nindent 6 }}
    {{- end }}
  spec:
    {{- include "raftcache.pod" $ | nindent 4 }}
    restartPolicy: Never
    containers:
      - name: {{ $step }}
        {{- include "raftcache.container" $ | nindent 8 }}
        command: [python, /run/raftcache/reconcile.py, {{ $step }}]
        env:
          {{- include "raftcache.clientEnv" (list $ "helm") | nindent 10 }}
          - name: VALUES
            value: {{ toJson $values | replace "$" "$$" | quote }}
        resources: {{- toYaml $.Values.jobs.resources | nindent 10 }}
        volumeMounts:
          - {name: client, mountPath: /run/raftcache}
    volumes:
      - name: client
        {{- include "raftcache.clientVolume" (list $ (index . 2) (last .)) | nindent 8 }}
{{- end }}

{{- if not (has "admin" .Values.users.helm.roles) }}
{{- fail "users.helm must have the role admin, because the chart's Jobs authenticate as that user." }}
{{- end }}
{{- $join := include "raftcache.job" (list . "join" "-reconcile" (list "helm")) }}
---
apiVersion: v1
kind: ConfigMap
metadata: {{- include "raftcache.metadata" (list . "-reconcile" "configure") | nindent 2 }}
data: {{- (.Files.Glob "files/reconcile.py").AsConfig | nindent 2 }}
---
# This Job is not a hook: `--wait` runs hooks only when the pods are ready, and they are not ready before they have
# joined. Its name changes with every revision, because a Job cannot be changed.
apiVersion: batch/v1
kind: Job
{{- $suffix := print $join .Release.Revision | sha256sum | trunc 8 | print "-join-" }}
metadata: {{- include "raftcache.metadata" (list . $suffix "join") | nindent 2 }}
spec: {{- $join | nindent 2 }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "raftcache.metadata" (list . "-configure" "configure") | nindent 2 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
{{- $users := include "raftcache.users" . | fromJson | keys | sortAlpha }}
spec: {{- include "raftcache.job" (list . "configure" "-reconcile" $users) | nindent 2 }}
---
# The next Job runs before the release's ConfigMap is updated, so it has a copy of its own.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "raftcache.metadata" (list . "-shrink" "shrink") | nindent 2 }}
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
data: {{- (.Files.Glob "files/reconcile.py").AsConfig | nindent 2 }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "raftcache.metadata" (list . "-shrink" "shrink") | nindent 2 }}
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec: {{- include "raftcache.job" (list . "shrink" "-shrink" (list "helm")) | nindent 2 }}
