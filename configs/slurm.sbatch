#!/bin/bash
# One run on an array of jobs, each of which may be preempted. docs/guests.md is its guide.
#
#     sbatch [OPTIONS] slurm.sbatch run.yaml [KEY=VALUE]...
#
#SBATCH --job-name=zoray
#SBATCH --array=1-4
#SBATCH --ntasks=1
#SBATCH --cpus-per-task=4
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --output=zoray-%A-%a.out
set -eu

unset RAY_ADDRESS ZORAY_ADDRESS  # each job has a Ray of its own

# Slurm signals all processes of the job. It would kill them as soon as this script has ended, so the script waits.
# With srun, Zoray might be killed before it has handed the run on.
trap : TERM
zoray train --or-join "$1" "run_name=slurm-$SLURM_ARRAY_JOB_ID" replicas=1 \
    "threads_per_replica=$SLURM_CPUS_PER_TASK" "${@:2}"

# The run is finished, or was ended by `zoray stop`. A job that still waits would resume it.
scancel --state=PENDING "$SLURM_ARRAY_JOB_ID"
