"""One process of a replica from its loading to its snapshot, without Ray and without a coordinator."""

import hashlib
from collections import Counter
from functools import cache
from itertools import chain, pairwise
from types import SimpleNamespace

from actors.protocol.messages import Item
from actors.replica.actor import ReplicaActor
from tests.support.local_run import run_steps
from zoray.shards.process_group import processes_of
from zoray.step.pacing.pace import Pacing
from zoray.step.records import Kind
from zoray.step.step import Committer


def live(config, snapshots, rank=0, on_loaded=lambda model: None, tally=None):
    """Start, train, evaluate and save a snapshot. Return what came out. Shards must have joined their process group.

    Args:
        tally: A `Counter` of what the host does. The result has its increase in each step.
    """
    actor = ReplicaActor()
    actor.load("r0", config, str(snapshots), rank)
    on_loaded(actor.loaded.model)
    file = actor.make_trainable_file()
    file = processes_of(actor.loaded.model).from_all(file)[0]
    reply = actor.handshake(file)
    actor.join(reply.header, bytes(32), {})
    memory = actor.joined.replica.memory
    before = actor.joined.replica.digest()

    @cache
    def run(kind, step, count):
        """Return the results of a step's items. Shards divide them, unless they must all run the same one."""
        items = [Item(kind, step, part) for part in range(count)]
        is_divided = kind is Kind.PASS or (kind is Kind.EVAL and not config.trainable_rule.is_linear_probe)
        if not is_divided or config.privacy or memory.runs_jointly or count % memory.size:
            return memory.from_all(actor.joined.run_items(items, 0.0, None))[0]
        shares = memory.from_all(actor.joined.run_items(items[rank :: memory.size], 0.0, None))
        return list(chain(*zip(*shares, strict=True)))

    recipe = actor.joined.worker.recipe
    worker = SimpleNamespace(recipe=recipe, replica=actor.joined.replica)
    worker.run_pass = lambda step, part, extent: run(Kind.PASS, step, len(recipe.plan.passes))[part]
    graphs = actor.joined.replica.gpu_path.graphs
    rehearsed = graphs.replays
    tally = Counter() if tally is None else tally
    updates = []
    counts = [tally.copy()]
    for update in run_steps([worker], Committer(recipe), Pacing.of(config), config.rate_at):
        updates.append(update)
        counts.append(tally.copy())
    held_out = run(Kind.EVAL, len(updates), reply.eval_batches) if reply.eval_batches else []
    run(Kind.SNAPSHOT, len(updates), 1)
    is_pipeline = config.memory.kind == "pipeline"  # the frozen factors of other shards' blocks may stay on the CPU
    own = [
        module
        for module in actor.joined.replica.model.modules()
        if not is_pipeline or memory.owner_of(module) in (None, rank)
    ]
    return {
        "losses": [update.commit.loss for update in updates],
        "commits": [update.commit.hash.hex() for update in updates],
        "identity": repr([reply.identity, reply.weights]),
        "file": hashlib.sha256(file).hexdigest(),
        "held_out": [part.loss for part in held_out],
        "digests": [before, actor.joined.replica.digest()],
        "findings": reply.self_check,
        "swept": [Kind(kind).name for kind in reply.swept],
        "replays": graphs.replays - rehearsed,
        "graphs' fault": graphs.fault,
        "steps": [dict(after - before) for before, after in pairwise(counts)],
        "waited": memory.waited_seconds,
        "devices": {parameter.device.type for module in own for parameter in module.parameters(False)} - {"meta"},
    }
