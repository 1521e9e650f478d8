---
# Makes a cluster of the first three pods, with access control on and the administrator `admin`.
# A second run changes nothing.
apiVersion: batch/v1
kind: Job
metadata:
  name: raftcache-init
spec:
  # It fails until all pods run.
  backoffLimit: 20
  template:
    spec:
      restartPolicy: OnFailure
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: init
          image: raftcache
          args:
            - init
            - --endpoint=raftcache-0.raftcache-pods.$(NAMESPACE).svc:7400
            - --tls-ca=/etc/raftcache/ca.crt
            - --token-file=/etc/raftcache/bootstrap.token
            - --admin=admin
            - --new-password-file=/etc/raftcache/admin.password
            - raftcache-0.raftcache-pods.$(NAMESPACE).svc:7401
            - raftcache-1.raftcache-pods.$(NAMESPACE).svc:7401
            - raftcache-2.raftcache-pods.$(NAMESPACE).svc:7401
          env:
            - name: NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: secrets
              mountPath: /etc/raftcache
      volumes:
        - name: secrets
          projected:
            sources:
              # Not the nodes' private key.
              - secret:
                  name: raftcache-node
                  items:
                    - key: ca.crt
                      path: ca.crt
              - secret:
                  name: raftcache-bootstrap
              - secret:
                  name: raftcache-admin
