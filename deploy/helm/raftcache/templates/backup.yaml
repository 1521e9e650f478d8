{{- /* The fields of a container that reaches the cluster and the backups. It takes (list $ USER). */}}
{{- define "raftcache.backupContainer" -}}
{{- $ := first . -}}
{{- $s3 := $.Values.backup.s3 -}}
{{- $encrypts := ($.Values.backup.encryption).existingSecret -}}
{{ include "raftcache.container" $ }}
env:
  {{- include "raftcache.clientEnv" . | nindent 2 }}
  {{- if $encrypts }}
  - {name: RAFTCACHE_BACKUP_KEY_FILE, value: /run/backup-key/backup.key}
  {{- end }}
  {{- with $s3.endpoint }}
  - {name: AWS_ENDPOINT_URL, value: {{ quote . }}}
  {{- end }}
  {{- with $s3.region }}
  - {name: AWS_DEFAULT_REGION, value: {{ quote . }}}
  {{- end }}
  {{- if $s3.caSecret }}
  - {name: AWS_CA_BUNDLE, value: /run/s3/ca.crt}
  {{- end }}
  {{- with $.Values.backup.extraEnv }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- with $s3.existingSecret }}
envFrom:
  - secretRef: {name: {{ quote . }}}
{{- end }}
resources: {{- toYaml $.Values.backup.resources | nindent 2 }}
volumeMounts:
  - {name: user-{{ last . }}, mountPath: /run/raftcache}
  - {name: tmp, mountPath: /tmp}
  {{- if $encrypts }}
  - {name: backup-key, mountPath: /run/backup-key}
  {{- end }}
  {{- if $s3.caSecret }}
  - {name: s3-ca, mountPath: /run/s3}
  {{- end }}
  {{- if not $s3.url }}
  - {name: backups, mountPath: /backups}
  {{- end }}
{{- end }}

{{- $backup := .Values.backup }}
{{- $location := $backup.s3.url | default "/backups" | quote }}
{{- if $backup.enabled }}
---
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "raftcache.metadata" (list . "-backup" "backup") | nindent 2 }}
spec:
  replicas: 1
  # Two schedules must not write to one location, and the volume attaches to one machine.
  strategy: {type: Recreate}
  {{- if $backup.restore.enabled }}
  progressDeadlineSeconds: 86400
  {{- end }}
  selector:
    matchLabels: {{- include "raftcache.selector" (list . "backup") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "raftcache.podLabels" (list . "backup") | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: backup
        {{- with $backup.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- include "raftcache.pod" . | nindent 6 }}
      {{- with $backup.serviceAccountName }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      {{- if $backup.restore.enabled }}
      # The schedule starts only after the restore, so an empty cluster never becomes the newest backup.
      initContainers:
        - name: restore
          command: [python, /run/raftcache/reconcile.py, restore]
          args:
            - {{ $location }}
            {{- if $backup.restore.noKey }}
            - --no-key
            {{- end }}
            {{- with $backup.restore.name }}
            - {{ quote . }}
            {{- end }}
          {{- include "raftcache.backupContainer" (list . "helm") | nindent 10 }}
      {{- end }}
      containers:
        - name: backup
          command: [python, /run/raftcache/reconcile.py, schedule]
          args:
            - {{ $location }}
            - --every={{ $backup.every }}
            {{- range $rule := list "keep" "keepHourly" "keepDaily" "keepWeekly" }}
            {{- with get $backup $rule | int }}
            - --{{ kebabcase $rule }}={{ . }}
            {{- end }}
            {{- end }}
            {{- if .Values.confirmLoss }}
            - --yes
            {{- end }}
            {{- /* As text, a rate of 0 differs from none. */}}
            {{- with get $backup "rate" | toJson | trimAll `"` }}
            - --rate={{ . }}
            {{- end }}
            {{- with $backup.at }}
            - --at={{ . }}
            {{- end }}
          {{- include "raftcache.backupContainer" (list . "backup") | nindent 10 }}
      volumes:
        {{- range $backup.restore.enabled | ternary (list "backup" "helm") (list "backup") }}
        - name: user-{{ . }}
          {{- include "raftcache.clientVolume" (list $ "-reconcile" (list .)) | nindent 10 }}
        {{- end }}
        - {name: tmp, emptyDir: {}}
        {{- with ($backup.encryption).existingSecret }}
        - name: backup-key
          secret:
            secretName: {{ quote . }}
            defaultMode: 0440
            items: [{key: backup.key, path: backup.key}]
        {{- end }}
        {{- with $backup.s3.caSecret }}
        - name: s3-ca
          secret:
            secretName: {{ quote . }}
            items: [{key: ca.crt, path: ca.crt}]
        {{- end }}
        {{- if not $backup.s3.url }}
        - name: backups
          persistentVolumeClaim:
            claimName: {{ $backup.persistence.existingClaim | default (print (include "raftcache.name" .) "-backup") | quote }}
        {{- end }}
{{- if not (or $backup.s3.url $backup.persistence.existingClaim) }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  {{- include "raftcache.metadata" (list . "-backup" "backup") | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
spec: {{- include "raftcache.claim" $backup.persistence | nindent 2 }}
{{- end }}
{{- else if $backup.restore.enabled }}
{{- fail "backup.restore.enabled requires backup.enabled and the location of the backups." }}
{{- end }}
