# A first run without GPUs, on data that come with the image.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
namespace: zoray
resources:
  - ../../base/cluster
  - ../../base/run
configMapGenerator:
  - name: first-run
    files:
      - run.yaml
    literals:
      - ray_bootstrap_config.yaml={}
generatorOptions:
  disableNameSuffixHash: true
  immutable: true # a changed run.yaml would else fail only at the next head
patches:
  # Lets `zoray scale` add pods, whose replicas `grow: replicas` gives work.
  - target:
      kind: RayJob
      name: first-run
    patch: |-
      - op: replace
        path: /spec/rayClusterSpec/workerGroupSpecs/0/maxReplicas
        value: 64
  # The volumes of kind and minikube belong to one machine. Leave this out on other clusters.
  - target:
      kind: PersistentVolumeClaim
      name: zoray
    patch: |-
      - op: replace
        path: /spec/accessModes
        value:
          - ReadWriteOnce
      - op: replace
        path: /spec/resources/requests/storage
        value: 10Gi
