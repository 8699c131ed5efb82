from zoray import Loss, PassLoss

SCALE = 1.0


class PerExample(Loss):
    def compute(self, forward, batch):
        losses = forward(batch)
        means = SCALE * losses.sums / losses.counts
        return PassLoss(total=means.sum(), targets=len(means), reported=means.mean().item())
