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

# Pages that have moved.
not_in_nav: |
  docs/differences.md
  docs/learning.md

nav:
  - Home: README.md
  - Start:
      - Tutorial: docs/tutorial.md
      - Concepts: docs/concepts.md
      - Training from Python: docs/python.md
      - Coming from TRL, Axolotl or LLaMA-Factory: docs/trl.md
      - Limits: docs/limits.md
      - Security: docs/security.md
  - Guides:
      - Choose a recipe: docs/recipes.md
      - Submit, scale and fetch: docs/submit.md
      - Run on spot machines: docs/spot.md
      - Kubernetes and Grafana: docs/kubernetes.md
      - Use the result: docs/results.md
  - Data:
      - Tasks and DPO: docs/tasks.md
      - Chats: docs/chats.md
      - Data files: docs/data.md
      - Rewards, judges and teachers: docs/reward.md
      - Episodes: docs/episodes.md
      - Differential privacy: docs/privacy.md
  - Training:
      - What is trained: docs/trainable.md
      - AdamW: docs/adamw.md
      - SPSA: docs/spsa.md
      - Other methods: docs/methods.md
      - Models and predictions: docs/models.md
      - GPUs and memory: docs/gpus.md
      - Shards and ZeRO: docs/shards.md
  - Clusters:
      - Scaling a run: docs/scaling.md
      - Ray clusters: docs/cluster.md
      - Kubernetes manifests: k8s/README.md
      - Slurm: docs/slurm.md
      - Runs in a bucket: docs/buckets.md
      - Guests: docs/guests.md
      - Sites: docs/sites.md
      - Operations: docs/operations.md
      - Fault tolerance: docs/faults.md
      - Monitoring: docs/monitoring.md
  - Reference:
      - Command line: docs/cli.md
      - Configuration: docs/configuration.md
      - Python API: docs/api.md
      - Metrics and alerts: docs/metrics.md
      - File formats and numerics: docs/formats.md
      - Benchmark results: benchmarks/RESULTS.md
      - Benchmark scripts: benchmarks/README.md
      - Changelog: CHANGELOG.md
  - Internals:
      - Design: docs/design.md
      - Extending: docs/extending.md
      - Adding to Zoray: docs/internals.md
      - The simulation: docs/simulation.md
      - Contributing: CONTRIBUTING.md
