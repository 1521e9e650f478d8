---
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: raftcache
resources:
  - cluster.yaml
  - init.yaml
images:
  # No registry has this image: build it with deploy/Dockerfile, push it, and name it here.
  - name: raftcache
    newName: registry.example.com/raftcache
    newTag: 0.4.0.dev0
