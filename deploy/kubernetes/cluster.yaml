---
# Three pods with one node for each of their cores. They need the Secrets raftcache-node and raftcache-bootstrap, and
# init.yaml once: see docs/operating/kubernetes.md.
apiVersion: v1
kind: Service
metadata:
  name: raftcache-pods
spec:
  clusterIP: None
  # Nodes must find each other before any of them is ready.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: raftcache
  ports:
    - name: admin
      port: 7402
---
apiVersion: v1
kind: Service
metadata:
  name: raftcache
spec:
  selector:
    app.kubernetes.io/name: raftcache
  ports:
    - name: client
      port: 7400
    - name: redis
      port: 6379
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raftcache
spec:
  # A shard has three replicas by default, however many pods there are.
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: raftcache
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raftcache
spec:
  serviceName: raftcache-pods
  replicas: 3
  # The first pod is not ready before the second one runs.
  podManagementPolicy: Parallel
  # Lets a restarted pod catch up before the next one stops.
  minReadySeconds: 30
  selector:
    matchLabels:
      app.kubernetes.io/name: raftcache
  template:
    metadata:
      labels:
        app.kubernetes.io/name: raftcache
    spec:
      terminationGracePeriodSeconds: 60
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      affinity:
        # raftcache treats each pod as a separate host.
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: raftcache
      containers:
        - name: raftcache
          image: raftcache
          args:
            - serve
            - --processes=auto
            - --name=$(POD)
            - --data-dir=/var/lib/raftcache
            - --listen-client=0.0.0.0:7400
            - --listen-peer=0.0.0.0:7401
            - --listen-admin=0.0.0.0:7402
            - --advertise-client=$(POD).raftcache-pods.$(NAMESPACE).svc:7400
            - --advertise-peer=$(POD).raftcache-pods.$(NAMESPACE).svc:7401
            - --advertise-admin=$(POD).raftcache-pods.$(NAMESPACE).svc:7402
            - --set=listen.redis=0.0.0.0:6379
            - --set=tls.client_cert=/etc/raftcache/tls.crt
            - --set=tls.client_key=/etc/raftcache/tls.key
            - --set=tls.client_ca=/etc/raftcache/ca.crt
            - --set=tls.grpc_client_auth=optional
            - --set=tls.redis_client_auth=optional
            - --set=tls.admin_cert=/etc/raftcache/tls.crt
            - --set=tls.admin_key=/etc/raftcache/tls.key
            # The kubelet has no certificate for its probes.
            - --set=tls.admin_client_auth=off
            - --set=tls.peer_cert=/etc/raftcache/tls.crt
            - --set=tls.peer_key=/etc/raftcache/tls.key
            - --set=tls.peer_ca=/etc/raftcache/ca.crt
            - --set=auth.required=true
            - --set=auth.bootstrap_token_file=/run/bootstrap/bootstrap.token
          env:
            - name: POD
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
          ports:
            - name: client
              containerPort: 7400
            - name: admin
              containerPort: 7402
            - name: redis
              containerPort: 6379
          resources:
            # Without a CPU limit, give --processes a number: `auto` would count the machine's cores.
            limits:
              cpu: "2"
              memory: 4Gi
          startupProbe:
            httpGet:
              path: /livez
              port: admin
              scheme: HTTPS
            periodSeconds: 2
            failureThreshold: 450
          # Liveness ignores quorum, because a restart does not bring the other pods back.
          livenessProbe:
            httpGet:
              path: /livez
              port: admin
              scheme: HTTPS
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet:
              path: /readyz
              port: admin
              scheme: HTTPS
            periodSeconds: 5
            timeoutSeconds: 5
          lifecycle:
            # The Service drops the pod meanwhile. On SIGTERM it then transfers leaderships and finishes its requests.
            preStop:
              exec:
                command: [sleep, "5"]
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: data
              mountPath: /var/lib/raftcache
            - name: tls
              mountPath: /etc/raftcache
            - name: bootstrap
              mountPath: /run/bootstrap
            - name: tmp
              mountPath: /tmp
      volumes:
        - name: tls
          secret:
            secretName: raftcache-node
        - name: bootstrap
          secret:
            secretName: raftcache-bootstrap
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 32Gi
