# The image of all pods: Zoray, Ray and the versions of constraints.txt. From the root of the tree:
#   docker build -f k8s/Dockerfile -t zoray:0.11.0 .
#
# PyPI's torch is built for CUDA 13, which needs NVIDIA driver 580 or later on the nodes. For other builds:
#   --build-arg TORCH_INDEX=https://download.pytorch.org/whl/cu126   older drivers, with --build-arg TORCH_VERSION=2.13.0
#   --build-arg TORCH_INDEX=https://download.pytorch.org/whl/cpu     no GPUs, and a few gigabytes smaller
# `--target zoray` leaves out the model and the data of k8s/overlays/cpu (270 MB).

# Any Debian with `python` 3.14 and its `pip`.
ARG BASE=python:3.14-slim-bookworm


# The dependencies as a list, so that other changes of pyproject.toml do not install them again.
FROM $BASE AS requirements
ARG EXTRAS=datasets,zero3,quantized,privacy,s3,gs,tensorboard,mlflow,wandb
COPY pyproject.toml /
RUN python -c "import sys, tomllib; \
project = tomllib.load(open('/pyproject.toml', 'rb'))['project']; \
extras = [project['optional-dependencies'][name] for name in sys.argv[1].split(',') if name]; \
print(*sum(extras, project['dependencies']), sep='\n')" "$EXTRAS" > /requirements.txt


FROM $BASE AS zoray

# Triton needs a C compiler to make the kernels of GPUs. bubblewrap is the sandbox of zoray.rewards:tests.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends bubblewrap gcc libc6-dev \
    && rm -rf /var/lib/apt/lists/* \
    && useradd --uid 1000 --create-home zoray

# A pod cannot write bytecode, and each of its processes would compile what it imports. So it is compiled here, also the
# standard library, which Docker's Python images ship without bytecode. A few files are not Python 3, and may fail.
ARG TORCH_INDEX=
ARG TORCH_VERSION=
COPY --from=requirements /requirements.txt /opt/zoray/
COPY constraints.txt /opt/zoray/
RUN if [ -n "$TORCH_VERSION" ]; then sed -i "s/^torch==.*/torch==$TORCH_VERSION/; /^triton==/d" /opt/zoray/constraints.txt; fi \
    && pip install --no-cache-dir --no-compile ${TORCH_INDEX:+--extra-index-url "$TORCH_INDEX"} \
        --constraint /opt/zoray/constraints.txt --requirement /opt/zoray/requirements.txt setuptools \
    && (python -m compileall -qq -j 0 -x '/tests?/' /usr/local/lib || true)

COPY . /opt/zoray
RUN pip install --no-cache-dir --no-deps --no-build-isolation /opt/zoray && rm -rf /opt/zoray/build

# GKE puts the driver of its GPUs there, and sets neither path. Without nvidia-smi, all GPUs of a node have one name.
ENV LD_LIBRARY_PATH=/usr/local/nvidia/lib64 PATH=$PATH:/usr/local/nvidia/bin PYTHONUNBUFFERED=1
# By number, for runAsNonRoot to see that it is not root.
USER 1000:1000


# The first run of k8s/overlays/cpu needs nothing but what is here.
FROM zoray
USER root
RUN python /opt/zoray/configs/quickstart/prepare.py && chmod -R a+rX /opt/zoray/configs
USER 1000:1000
