"""The coordinator's decisions, as pure functions: (state, event, time) -> (new state, actions).

`state_machine.transition` decides what is computed, and by which replica. It touches neither Ray, the disk nor a clock:
`actors.coordinator.loop` feeds it events, and carries out its actions. `actors.membership` decides in the same way how
many replicas there are.

For example, a step of two passes (micro-batches) on the replicas r0 and r1:

    event                       actions of `transition`
    ReplicaReady(r0)            Assign(r0, pass 0)
    ReplicaReady(r1)            Assign(r1, pass 1)
    ReplicaLost(r1)             Warn; pass 1 goes back into the queue
    Reply(r0, pass 0)           Assign(r0, pass 1)
    Reply(r0, pass 1)           AppendCommit
    CommitDurable               Report, and Assign(r0, pass 0 of the next step)

The example leaves out the checksums that new replicas are asked for.

Each replica has one `member.Status`, and the rest of the package asks that what the replica may do:

    status    the replica              is_member  is_present  gets_work  is_sound  owes_check  owes_digest
    WORKING   is none of the below     yes        yes         yes        yes       yes         yes
    FAILING   has just had an error    yes        yes         yes        no        no          yes
    LEAVING   was asked to leave       yes        yes         no         yes       yes         no
    STUCK     makes no progress        yes        yes         no         no        yes         yes
    ON_TRIAL  has a device that hung   yes        yes         no         no        no          no
    SUSPECT   has a silent machine     yes        no          no         no        no          no
    GONE      has ended                no         no          no         no        no          no

- `is_member`: Its replies count, and its steps are rewound if it turns out to be faulty.
- `is_present`: The items that it has stay its own, and it counts where the run needs a second replica.
- `gets_work`: It has a share in the plan, and counts for a batch that grows.
- `is_sound`: A result can be expected of it, so its site counts as being there, and it can confirm a snapshot.
- `owes_check`: Unless it is slow, a check waits for it until it is late. The last check waits until it has ended.
- `owes_digest`: A comparison of all weights waits for it.

Of several conditions, the lowest in the table counts. Speed is no status: a slow replica works, and gets a small share.
A replica on trial repeats a pass of another until it has delivered one, unless no other device works.

Read in this order:

1. `messages`, `member` and `state`: the events, the actions, and what the coordinator knows.
2. `state_machine`: the handler of each event.
3. The life of a step: `opening` lists its work, `planner` hands that out by the replicas' `speeds`, `assign` keeps the
   books, and `decide` makes the commit.
4. Faulty replicas: `digests` finds wrong weights, and `nonfinite` NaN. `checks` finds wrong gradients, with `pairing`,
   `tolerance` and `disputes`. `failures` handles errors, and `suspects` the replicas on silent machines.
5. `handover` is what the next coordinator needs. `stopping` ends a job, and `doubts` is what the next job needs.
6. As you need them: `ahead` (overlapping steps), `passes_per_step` (a batch that follows the replicas, by their
   `throughput`), `guests`, `attendance` (sites), `settled` (compaction) and `wire` (the bytes of requests and replies).

docs/concepts.md has the project's terms, such as pass, slope, commit, ledger and guest. This package adds these:

- An *item* is one unit of work: a pass, an eval batch, writing a snapshot (checkpoint), or computing a *digest* (a
  checksum of the weights). An item is *open* while it has no result.
- A replica is *at step t* when it has applied the commits of the steps 0 to t - 1.
- A replica's *width* is its number of processes that run items of their own: its shards under ZeRO-3, and 1 for a
  pipeline. In a *round*, each of them runs one item: 6 passes on a replica of width 2 take 3 rounds. A *sweep* runs
  several rounds with one transfer of the sharded or offloaded weights, or one behind the other through a pipeline.
- An *assignment* is the items of one request. It is *late* after about three times the usual time, and other replicas
  may then run its items too. No request is sent twice. A replica that makes no progress is *stuck*: the fleet finds
  that out by asking it (`actors.fleet.stalls`).
- A *member* is a replica that holds the run's weights. A *suspect* is one on a *silent* machine, which has stopped
  answering health checks. To *release* a replica is to end it.
- A replica is *proven* once its digest has agreed with another replica's. A *check* tests its gradients instead:
  another replica repeats one of its passes.
- A *rewind* removes the last commits from the ledger, so that their steps are computed again. It cannot go below the
  *floor*, the step before which compaction has deleted the commits.
- An *owner* is the holder of a data set: in federated training, a site. A replica runs the items of its own owner, and
  those of the unnamed owner "", which need no site's data. An ordinary run has only the owner "".
- A step's *size* is its `batch_size` or `directions`. Its *extent* is that size and its position in the data.
  *Progress* counts steps at the run's initial size, so a larger step adds more than 1 (`pacing.pace`).
- With a *delay* of d, the passes of step t need only the weights of step t - d, so steps overlap.

It may import `zoray`, and of its neighbors `membership`. It imports no Ray.
"""
