"""Programs and parts as they were written for release 0.3.0. They use its names only, and run with it too."""

from dataclasses import dataclass
from statistics import fmean, pstdev

import torch

import zoray
from zoray.data.load import load_task
from zoray.estimators import make_estimator
from zoray.estimators.backprop import Backprop
from zoray.estimators.two_sided import TwoSidedWithCurvature
from zoray.ledger.commits import make_commit
from zoray.loading import load_model, make_batches, make_replica, make_trainable_file
from zoray.losses.base import Loss, PassLoss
from zoray.losses.dpo import Dpo
from zoray.losses.policy_gradient import PolicyGradient
from zoray.methods.aggregation import aggregate
from zoray.methods.muon import orthogonal_update
from zoray.methods.passes import PassResult, PassSketches
from zoray.methods.step import StepUpdate
from zoray.models.source import load_tokenizer
from zoray.optimizers.base import Optimizer, Plan
from zoray.optimizers.muon import Muon
from zoray.optimizers.sketch_plan import plan_sketches
from zoray.optimizers.slopes import SlopeOptimizer


def steps(estimator, replica, first, batches, rates):
    """The loop of docs/plain.py."""
    estimator = estimator.for_ledger(estimator.prepare(replica, first))
    before = {"previous": bytes(32), "state": ()}
    for step, rate in enumerate(rates):
        results = [estimator.measure(replica, step, part, batches(step, part)) for part in range(len(estimator.passes))]
        commit = estimator.decide(step, results, learning_rate=rate, **before).commit
        replica.apply(commit)
        before = {"previous": commit.hash, "state": commit.method_state}
        yield commit


def plain(model, optimizer, batch, rates):
    replica = zoray.Replica(model, optimizer=optimizer.make_state)
    estimator = Backprop(batch_size=16, pass_size=8, bytes_per_step=4000, optimizer=optimizer)
    return list(steps(estimator, replica, batch(0, 0), lambda step, part: [batch(step, part)], rates))


def train(config):
    """Return the commits of a run file."""
    task = load_task(config, load_tokenizer(config))
    model = load_model(config, num_labels=task.num_labels, id2label=task.id2label)
    replica = make_replica(config, model, make_trainable_file(config, model, task), task.objective)
    batches = make_batches(config, task, replica.model)
    rates = map(config.rate_at, range(config.max_steps))
    return list(steps(make_estimator(config), replica, batches.first(), batches.of_pass, rates))


class Lion(SlopeOptimizer):
    moments = ("momentum",)

    def direction(self, gradient, moments, count):
        momentum = moments["momentum"]
        moments["momentum"] = 0.99 * momentum + 0.01 * gradient
        return (0.9 * momentum + 0.1 * gradient).sign()


class PerExample(Loss):
    def compute(self, forward, batch):
        losses = forward(batch)
        means = losses.sums / losses.counts
        return PassLoss(total=means.sum(), targets=len(means), reported=means.mean().item())


class OwnPolicyGradient(PolicyGradient):
    """Computes what its base class does, from the keys of the batch and from each pass's `noise`."""

    def compute(self, forward, batch):
        rewards = batch["_rewards"].tolist()
        assert batch["_counts"].sum() == batch["_used"]
        total = (batch["_advantages"][:, None] * forward(batch).by_token).sum()
        return PassLoss(total, len(rewards), -fmean(rewards), spread=pstdev(rewards))

    def step_scale(self, passes, targets, mean):
        bare = [PassResult((), 0.0, result.loss, result.noise, sketches=result.sketches) for result in passes]
        return super().step_scale(bare, targets, mean)


class OwnDpo(Dpo):
    def compute(self, forward, batch):
        losses = self.objective().of_pairs(batch["_reference"] - forward(batch).sums, batch).sums
        return PassLoss(losses.sum(), len(losses), float(losses.detach().mean()))


@dataclass(frozen=True)
class OwnMuon(Optimizer):
    """Muon, written out."""

    keys = Muon.keys
    fast_passes = False

    @classmethod
    def from_config(cls, config):
        return cls()

    @classmethod
    def default_rate(cls, given, hidden_size=None):
        return 0.02

    def describe(self, budget):
        return "sketches"

    def commit_bytes(self, budget, weights):
        return budget

    def plan(self, replica, budget, skipped):
        return Plan(*plan_sketches(replica, budget, skipped))

    def encode(self, replica, step, plan, taps, loss, targets):
        scales = torch.stack([tap.sketch.abs().max() / 127 for tap in taps.values()])
        slopes = torch.cat([(tap.sketch / scale).flatten() for tap, scale in zip(taps.values(), scales, strict=True)])
        packed = slopes.round().to(torch.int8).numpy().tobytes()
        return PassResult((), 0.0, loss, sketches=PassSketches(targets, scales.numpy().tobytes(), packed))

    def decide(self, step, plan):
        summed, _ = aggregate([result.sketches for result in step.passes], plan.ranks, step.aggregation)
        update = orthogonal_update(summed, plan.ranks, [step.learning_rate * unit for unit in plan.units])
        commit = make_commit(step.number, 0.0, step.decay, step.loss, (), step.previous, sketches=update)
        return StepUpdate(commit, summed)


class OneBatch(TwoSidedWithCurvature):
    @property
    def distinct_examples(self):
        return self.batch_size

    def batches(self, task, step, part):
        examples = task.of_step(self.seed, step, self.batch_size)
        return [task.batch(examples, step)] * len(self.passes[part])


class OwnBackprop(Backprop):
    pass
