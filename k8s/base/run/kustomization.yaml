# One run: a RayJob without its configuration, which each overlay brings as run.yaml.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: zoray
resources:
  - rayjob.yaml
  - network-policy.yaml
