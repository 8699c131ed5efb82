site_name: Zoray
site_description: Elastic fine-tuning of language models on Ray
hooks: [docs/mkdocs_hook.py] # paths in `nav` start at the root of the repository
watch: [README.md, CHANGELOG.md, CONTRIBUTING.md, benchmarks/RESULTS.md, k8s/README.md]
use_directory_urls: false # site/index.html can be read without a server

theme:
  name: material
  font: false
  features: [content.code.copy, navigation.sections]

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true, toc_depth: 3}

# With --strict, each of these fails the build.
validation:
  absolute_links: warn
  anchors: warn
  omitted_files: warn
  unrecognized_links: warn

nav:
  - Home: README.md
  - Start:
      - Tutorial: docs/tutorial.md
      - Concepts: docs/concepts.md
      - Coming from TRL: docs/trl.md
      - Limits: docs/limits.md
      - Security: docs/security.md
  - Guides:
      - Choose a recipe: docs/recipes.md
      - Chats: docs/chats.md
      - Run on a Ray cluster: docs/cluster.md
      - Run on spot machines: docs/spot.md
      - Kubernetes and Grafana: docs/kubernetes.md
      - Use the result: docs/results.md
      - Training from Python: docs/python.md
  - Training:
      - Tasks and DPO: docs/tasks.md
      - Data files: docs/data.md
      - Rewards and episodes: docs/reward.md
      - Private data: docs/privacy.md
      - Trainables and methods: docs/methods.md
      - Models and predictions: docs/models.md
  - Machines:
      - GPUs and memory: docs/gpus.md
      - Shards and ZeRO: docs/shards.md
      - Scaling: docs/scaling.md
      - Fault tolerance: docs/faults.md
      - Guests and Slurm: docs/guests.md
      - Operations: docs/operations.md
      - Monitoring: docs/monitoring.md
      - Kubernetes manifests: k8s/README.md
  - Reference:
      - Command line: docs/cli.md
      - Configuration: docs/configuration.md
      - Python API: docs/api.md
      - Metrics: docs/metrics.md
      - File formats: docs/formats.md
      - Changelog: CHANGELOG.md
      - Older releases: docs/older-releases.md
      - Benchmark results: benchmarks/RESULTS.md
      - Benchmark scripts: benchmarks/README.md
  - The code:
      - Design: docs/design.md
      - Contributing: CONTRIBUTING.md
