"""All that passes between a coordinator and its replicas, as bytes, whatever carries them."""
