"""The backward pass of `estimator: backprop`: sketches of the gradient, without the gradient."""
