"""`zoray doctor`: whether this machine or a cluster can run a configuration.

| module | job |
|---|---|
| `command` | reads the configuration, reaches the cluster, prints, and sets the exit status |
| `machines` | finds the machines that could hold a replica, and checks their versions and storage |
| `replicas` | checks the cluster: starts a trial replica on each machine, and takes it through the checks |
| `hardware` | what a trial replica measures |
| `timing` | the times of real steps and evaluations |
| `sample` | the model and the data for a check without a run file |
| `report` | results, and their text without secrets |

Read `command` first. This folder may import `actors` and `zoray`, and all its neighbors but `cli`, `control`,
`commands`, `program`, `preparing`, `training`, `serving` and `kubernetes`.
"""
