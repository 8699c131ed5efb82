#!/bin/bash
# Builds k8s/Dockerfile without a registry of images: with buildah, on a base that debootstrap makes. As root.
#   image.sh WORK    writes WORK/zoray.tar, the image localhost/zoray:test. WORK keeps the layers for the next build.
# The image has the torch that this machine's pip chooses, and the extra `s3`, but not the example.
set -euo pipefail
work=$1
root=$(cd "$(dirname "$0")/../.." && pwd)
python=$(cat "$root/.python-version")
base=localhost/python:$python

buildah() {
    command buildah --root "$work/layers" --runroot "$work/layers-run" --storage-driver overlay "$@"
}

# Stands in for python:VERSION-slim-bookworm: Debian, with `python` and `pip` in /usr/local.
make_base() {
    local container folder
    container=$(buildah from scratch)
    folder=$(buildah mount "$container")
    debootstrap --variant=minbase --include=ca-certificates bookworm "$folder" >/dev/null
    rm -rf "${folder:?}/usr/local"
    micromamba create --quiet --yes --always-copy --prefix "$folder/usr/local" --relocate-prefix /usr/local \
        --override-channels --channel conda-forge "python=$python" python-gil pip
    rm -rf "$folder"/var/cache/apt/archives/*.deb "$folder"/usr/share/{doc,locale,man}/*
    buildah config --env PATH=/usr/local/bin:/usr/sbin:/usr/bin "$container"
    buildah commit --quiet --rm "$container" "$base"
}

# Prints options that give the build this machine's settings of pip, with the files and folders that they name.
pip_options() {
    python3 - "$work/pip.conf" <<'END'
import ast, os, subprocess, sys

listed = subprocess.check_output([sys.executable, "-m", "pip", "config", "list"], text=True)
lines = sorted(listed.splitlines(), key=lambda line: line.startswith(":env:"))  # the environment wins
settings = {key.partition(".")[2]: ast.literal_eval(value) for key, value in (line.split("=", 1) for line in lines)}
with open(sys.argv[1], "w") as file:
    print("[global]", *(f"{key} = {' '.join(value.split())}" for key, value in settings.items()), sep="\n", file=file)
print(f"--volume={sys.argv[1]}:/etc/pip.conf:ro")
for key, value in settings.items():
    for word in value.split():
        path = word.removeprefix("file://").rstrip("/")
        if path.startswith("/") and os.path.exists(path) and key != "cache-dir":
            path = os.path.dirname(path) if key.endswith("index-url") else path  # an index links to files beside it
            print(f"--volume={path}:{path}:ro")
END
}

buildah inspect --type image "$base" &>/dev/null || make_base
mapfile -t options < <(pip_options)
buildah build --layers --isolation chroot --pull-never --file "$root/k8s/Dockerfile" --target zoray "${options[@]}" \
    --build-arg BASE=$base --build-arg EXTRAS=s3 --iidfile "$work/built" --tag localhost/zoray:test "$root"
if ! cmp --silent "$work/built" "$work/exported"; then
    rm -f "$work/zoray.tar" "$work/exported"
    # The one format that buildah does not compress, which would take minutes.
    buildah push --quiet localhost/zoray:test "docker-archive:$work/zoray.tar:localhost/zoray:test"
    cp "$work/built" "$work/exported"
    buildah rmi --prune >/dev/null
fi
