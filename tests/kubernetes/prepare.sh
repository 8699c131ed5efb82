#!/bin/bash
# Installs the programs of the test node and builds the image: minutes at first, seconds after a change of the source.
set -euo pipefail
here=$(dirname "$0")
work=${XDG_CACHE_HOME:-$HOME/.cache}/zoray-tests/node

"$here/node.sh" check
mkdir -p "$work"
packages=(buildah debootstrap iproute2 nftables openssl)
if [[ ! -e $work/installed ]] || ! dpkg --status "${packages[@]}" &>/dev/null; then
    apt-get update -qq
    apt-get install -qq --yes --no-install-recommends -o DPkg::Lock::Timeout=300 "${packages[@]}" >/dev/null
fi
"$here/node.sh" install "$work" &
installing=$!
if ! "$here/image.sh" "$work" &>"$work/image.log"; then
    cat "$work/image.log"
    wait
    exit 1
fi
wait $installing
echo "the node's programs and the image are in $work"
