---
# Makes a cluster of the first three pods. A second run changes nothing.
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
            - --tls-cert=/etc/raftcache/tls.crt
            - --tls-key=/etc/raftcache/tls.key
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
            - name: tls
              mountPath: /etc/raftcache
      volumes:
        - name: tls
          secret:
            secretName: raftcache-node
