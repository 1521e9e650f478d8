"""Runs the files in `deploy/` for real, on one machine and without an image registry (`make test-deploy`).

- `sandbox`: Linux namespaces that keep a test's daemons and networks apart from the machine.
- `artifacts`: the Debian tree, the wheel and the image that the deployments install.
- `docker`: a Docker daemon in a sandbox.
- `hosts`: containers in a sandbox that boot systemd.
- `kubernetes`: a Kubernetes of one machine in a sandbox.
- `scenario`: the steps that every deployment goes through, and the protocol that a deployment implements for them.
- `load`: the program that writes through gRPC and Redis meanwhile, and checks every acknowledged write.
"""
