"""The losses of `estimator: backprop`. Each says what a pass backpropagates, and works with every optimizer."""
