{{- $domain := include "raftcache.podDomain" . }}
{{- $selector := dict "matchLabels" (include "raftcache.selector" (list . "server") | fromYaml) }}
{{- $scheme := ternary "HTTPS" "HTTP" .Values.tls.enabled -}}
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "raftcache.metadata" (list . "" "server") | nindent 2 }}
spec:
  serviceName: {{ include "raftcache.name" . }}-pods
  replicas: {{ .Values.replicaCount }}
  # The first pod is not ready before the second one runs.
  podManagementPolicy: Parallel
  minReadySeconds: {{ .Values.minReadySeconds }}
  selector: {{- toYaml $selector | nindent 4 }}
  template:
    metadata:
      labels: {{- include "raftcache.podLabels" (list . "server") | nindent 8 }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "raftcache.pod" . | nindent 6 }}
      terminationGracePeriodSeconds: 60
      affinity:
        {{- with .Values.nodeAffinity }}
        nodeAffinity: {{- toYaml . | nindent 10 }}
        {{- end }}
        # raftcache treats each pod as a separate host.
        podAntiAffinity:
          {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector }}
          {{- if eq .Values.podAntiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution: {{- list $term | toYaml | nindent 12 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {{- toYaml $term | nindent 16 }}
          {{- end }}
      topologySpreadConstraints:
        {{- with .Values.topologySpreadConstraints }}
        {{- toYaml . | nindent 8 }}
        {{- else }}
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {{- toYaml $selector | nindent 12 }}
        {{- end }}
      containers:
        - name: raftcache
          {{- include "raftcache.container" . | nindent 10 }}
          args:
            - serve
            - --processes={{ .Values.processes }}
            - --name=$(POD)
            - --data-dir=/var/lib/raftcache
            - --listen-client=0.0.0.0:7400
            - --listen-peer=0.0.0.0:7401
            - --listen-admin=0.0.0.0:7402
            - --advertise=$(POD).{{ $domain }}
            - --set=node.host=$(POD)
            {{- if .Values.redis.enabled }}
            - --set=listen.redis=0.0.0.0:6379
            {{- if .Values.redis.sentinel.enabled }}
            - --set=listen.redis_sentinel=0.0.0.0:26379
            {{- end }}
            {{- end }}
            - --set=auth.required=true
            - --set=auth.bootstrap_token_file=/run/bootstrap/password
            - --set=tls.key=/etc/raftcache/tls.key
            - --set=tls.ca=/etc/raftcache/ca.crt
            # The authority may also sign for other servers, which must not pass as nodes.
            - --set=tls.node_names=*.{{ $domain }}
            {{- if .Values.tls.enabled }}
            - --set=tls.cert=/etc/raftcache/tls.crt
            {{- else }}
            - --set=tls.cert=peer=/etc/raftcache/tls.crt
            - --set=tls.insecure=true
            {{- end }}
            {{- /* These ports keep their value unless a setting names them. The kubelet has no certificate for its probes. */}}
            {{- $kept := dict "tls.client_auth" "admin=off" "tls.ca" "peer=/etc/raftcache/ca.crt" "tls.cert" "peer=/etc/raftcache/tls.crt" "tls.key" "peer=/etc/raftcache/tls.key" }}
            {{- range $section, $settings := .Values.settings }}
            {{- range $name, $value := $settings }}
            {{- /* YAML reads `on` and `off` as booleans. */}}
            {{- if kindIs "bool" $value }}{{ $value = ternary "on" "off" $value }}{{ end }}
            {{- with get $kept (print $section "." $name) }}
            {{- if not (contains (regexFind "^[a-z]+=" .) (nospace $value)) }}{{ $value = print $value ", " . }}{{ end }}
            {{- end }}
            - {{ kindIs "string" $value | ternary $value (toJson $value) | printf "--set=%s.%s=%s" $section $name | quote }}
            {{- end }}
            {{- end }}
          env:
            - name: POD
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            # These let `kubectl exec POD -- raftcache status` work without options.
            - {name: RAFTCACHE_ENDPOINTS, value: "$(POD).{{ $domain }}:7400"}
            - {name: RAFTCACHE_TOKEN_FILE, value: /var/lib/raftcache/admin.token}
            {{- if .Values.tls.enabled }}
            - {name: RAFTCACHE_CA, value: /etc/raftcache/ca.crt}
            {{- else }}
            - {name: RAFTCACHE_ALLOW_PLAINTEXT, value: "true"}
            {{- end }}
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - {name: client, containerPort: 7400}
            - {name: peer, containerPort: 7401}
            - {name: admin, containerPort: 7402}
            {{- if .Values.redis.enabled }}
            - {name: redis, containerPort: 6379}
            {{- if .Values.redis.sentinel.enabled }}
            - {name: sentinel, containerPort: 26379}
            {{- end }}
            {{- end }}
          resources: {{- toYaml .Values.resources | nindent 12 }}
          # A node may have to verify its data when it starts, and gets 15 minutes for that.
          startupProbe:
            httpGet: {path: /livez, port: admin, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 450
          # Liveness ignores quorum, because a restart does not bring the other pods back.
          livenessProbe:
            httpGet: {path: /livez, port: admin, scheme: {{ $scheme }}}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: admin, scheme: {{ $scheme }}}
            periodSeconds: 5
            timeoutSeconds: 5
          lifecycle:
            # The Service drops the pod meanwhile. On SIGTERM it then transfers leaderships and finishes its requests.
            preStop:
              exec:
                command: [sleep, "5"]
          volumeMounts:
            - {name: data, mountPath: /var/lib/raftcache}
            - {name: tls, mountPath: /etc/raftcache}
            - {name: bootstrap, mountPath: /run/bootstrap}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: tls
          secret:
            secretName: {{ include "raftcache.tlsSecret" . | quote }}
            defaultMode: 0440
        - name: bootstrap
          secret:
            secretName: {{ include "raftcache.userSecret" (list . "helm") | quote }}
            defaultMode: 0440
        - {name: tmp, emptyDir: {}}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec: {{- include "raftcache.claim" .Values.persistence | nindent 8 }}
