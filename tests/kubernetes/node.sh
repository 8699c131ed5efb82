#!/bin/bash
# One Kubernetes node with real pods, in namespaces and cgroups of its own, with no route out.
#   node.sh check           fails, and says why, if this machine cannot run it
#   node.sh install WORK    unpacks the programs into WORK, an absolute path
#   node.sh up WORK         returns when the node is ready; then use WORK/bin/kubectl
#   node.sh load WORK TAR   gives the node an image; it can pull none
#   node.sh down WORK
# The API server has one administrator's token, and the kubelet no authentication: that suits this closed network only.
set -euo pipefail
work=${2:-}
state=$work/state
group=zoray-node
address=10.244.0.1
export PATH=$work/tools/bin:$work/debian/usr/bin:$PATH:/usr/sbin

refuse() {
    echo "Kubernetes cannot run here, because $*"
    exit 1
}

await() {
    for _ in $(seq 480); do
        "$@" &>/dev/null && return
        sleep 0.25
    done
    echo "gave up waiting for: $*; the logs are in $state" >&2
    exit 1
}

start() {
    "$@" &>"$state/$1.log" &
}

# Prints the name of each cgroup hierarchy, and this process's place in it.
hierarchies() {
    awk -F: '$2 { sub("name=", "", $2); print $2, $3 } !$2 { print "unified", $3 }' /proc/self/cgroup \
        | while read -r name path; do [[ ! -d /sys/fs/cgroup/$name ]] || echo "$name" "$path"; done
}

check() {
    [[ $(uname -sm) == "Linux x86_64" ]] || refuse "it needs Linux on x86-64."
    [[ $EUID == 0 ]] || refuse "it needs root, for namespaces, cgroups and mounts."
    [[ -d /sys/fs/cgroup/memory ]] || refuse "this machine has cgroup v2, and the test node knows v1 only."
    [[ -w /sys/fs/cgroup/memory ]] || refuse "the cgroups are read-only, as in most containers."
    unshare --net --mount --pid --cgroup --fork true 2>/dev/null || refuse "root may not make namespaces."
    grep -qw overlay /proc/filesystems || refuse "the kernel has no overlay file system."
    command -v apt-get >/dev/null || refuse "containerd and buildah come from Debian, and there is no apt-get."
    command -v micromamba >/dev/null || refuse "its programs come from conda-forge, and there is no micromamba."
}

install() {
    [[ ! -e $work/installed ]] || return 0
    micromamba create --quiet --yes --prefix "$work/tools" --override-channels --channel conda-forge \
        kubernetes-{server,node,client}=1.34 etcd coredns runc cni-plugins jq prometheus
    # Unpacked and not installed, so that no service starts on the machine.
    (cd "$work" && apt-get download -qq -o APT::Sandbox::User=root containerd busybox-static)
    for package in "$work"/*.deb; do
        dpkg --extract "$package" "$work/debian"
        rm "$package"
    done
    touch "$work/installed"
}

up() {
    mkdir -p "$work/bin"
    mkdir "$state"
    # Each cgroup is made below the one we are in, so that the machine's limits go on applying.
    hierarchies | while read -r name path; do echo "/sys/fs/cgroup/$name${path%/}/$group"; done >"$state/cgroups"
    (
        while read -r cgroup; do
            mkdir "$cgroup"
            if [[ $cgroup == */cpuset/* ]]; then
                for file in cpuset.{cpus,mems}; do cat "$cgroup/../$file" >"$cgroup/$file"; done
            fi
            echo $BASHPID >"$cgroup/cgroup.procs"
        done <"$state/cgroups"
        echo $BASHPID >"$state/pid"
        exec setsid unshare --net --mount --pid --uts --ipc --cgroup --kill-child --mount-proc bash "$0" inside "$work"
    ) </dev/null &>"$state/node.log" &
    cat >"$work/bin/kubectl" <<END
#!/bin/sh
exec nsenter --net --target "\$(cat "$state/pid")" \\
    "$work/tools/bin/kubectl" --kubeconfig="$state/kubeconfig" --cache-dir="$state/cache" "\$@"
END
    chmod +x "$work/bin/kubectl"
    await test -e "$state/ready"
}

load() {
    nsenter --mount --target "$(cat "$state/pid")" "$work/debian/usr/bin/ctr" -n k8s.io images import - <"$1" >/dev/null
}

down() {
    [[ -e $state/cgroups ]] || return 0
    # The end of the first process of a PID namespace ends all others, and with them the mounts and the network.
    if grep -qs "$group" "/proc/$(cat "$state/pid")/cgroup"; then kill -KILL "$(cat "$state/pid")"; fi
    while read -r cgroup; do
        [[ ! -d $cgroup ]] || await find "$cgroup" -depth -type d -delete
    done <"$state/cgroups"
    # bin/kubectl stays, and now fails. Without it, a late command would find the kubectl of the machine.
    rm -rf --one-file-system "$state"
}

isolate() {
    hostname node
    # The machine's settings are read-only; /proc/sys/net is this network namespace's own.
    mount --bind /proc/sys /proc/sys
    mount --bind /proc/sys/net /proc/sys/net
    mount -o remount,bind,ro /proc/sys
    # The kubelet ends unless these have its values, or it may set them. It reads plain files; the kernel's stay.
    for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
        kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
        file=$(mktemp -p .)
        echo "${setting#*=}" >"$file"
        mount -o bind,ro "$file" "/proc/sys/${setting%=*}"
    done
    names=$(hierarchies | cut -d' ' -f1)
    mount -t sysfs -o ro sysfs /sys
    mount -t tmpfs tmpfs /sys/fs/cgroup
    for name in $names; do  # seen from here, our cgroups are the roots
        mkdir "/sys/fs/cgroup/$name"
        case $name in
            unified) mount -t cgroup2 cgroup2 /sys/fs/cgroup/unified ;;
            systemd) mount -t cgroup -o none,name=systemd cgroup /sys/fs/cgroup/systemd ;;
            *) mount -t cgroup -o "$name" cgroup "/sys/fs/cgroup/$name" ;;
        esac
    done
    mkdir lib log
    mount --bind lib /var/lib
    mount --bind log /var/log
    # An image's 6 GB of unpacked files, which a disk takes minutes to write and to delete. Its archive stays on disk.
    mount --mkdir -t tmpfs tmpfs /var/lib/containerd/io.containerd.snapshotter.v1.overlayfs
    mount -t tmpfs tmpfs /run
    mount --make-rshared /  # among our own mounts: unshare has cut them off from the machine's
    ip link set lo up
    ip link add cni0 address 02:00:00:00:00:01 type bridge
    ip link set cni0 up
    ip address add $address/24 dev cni0
    ip route add 10.96.0.0/24 dev cni0
}

configure() {
    mkdir cni
    cat >cni/10-bridge.conflist <<END
{"cniVersion": "1.0.0", "name": "pods", "plugins": [{
  "type": "bridge", "bridge": "cni0", "isGateway": true, "hairpinMode": true,
  "ipam": {"type": "host-local", "subnet": "10.244.0.0/24", "routes": [{"dst": "10.96.0.0/24"}]}}]}
END
    cat >containerd.toml <<END
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "localhost/busybox:1"
restrict_oom_score_adj = true  # a lower score than ours would take CAP_SYS_RESOURCE
cni = {bin_dir = "$work/tools/lib/cni", conf_dir = "$state/cni"}
END
    cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
oomScoreAdj: 0
maxOpenFiles: $(ulimit -Hn)
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
clusterDNS: [$address]
clusterDomain: cluster.local
resolvConf: ""
makeIPTablesUtilChains: false
volumePluginDir: $state/plugins
imageGCHighThresholdPercent: 100  # an image that is removed cannot be pulled again
evictionHard: {nodefs.available: 1Gi}
END
    # No name outside the cluster is forwarded. The log shows who has asked for one.
    cat >Corefile <<END
. {
  bind $address
  log
  kubernetes cluster.local in-addr.arpa {
    kubeconfig $state/kubeconfig node
  }
}
END
    token=$(openssl rand -hex 16)
    echo "$token,admin,1,system:masters" >tokens
    openssl genrsa -out key
    cat >kubeconfig <<END
apiVersion: v1
kind: Config
current-context: node
contexts: [{name: node, context: {cluster: node, user: admin}}]
clusters: [{name: node, cluster: {server: "https://$address:6443", certificate-authority: $state/apiserver.crt}}]
users: [{name: admin, user: {token: "$token"}}]
END
}

# The image localhost/busybox:1, which holds the network of each pod.
load_busybox() {
    mkdir -p busybox/bin
    cp "$work/debian/bin/busybox" busybox/bin
    for name in $(busybox/bin/busybox --list); do [[ $name == busybox ]] || ln -s busybox "busybox/bin/$name"; done
    tar -C busybox -cf layer.tar .
    jq -n --arg id "sha256:$(sha256sum <layer.tar | cut -c-64)" '{architecture: "amd64", os: "linux",
        config: {Cmd: ["/bin/sleep", "inf"]}, rootfs: {type: "layers", diff_ids: [$id]}}' >config.json
    echo '[{"Config": "config.json", "RepoTags": ["localhost/busybox:1"], "Layers": ["layer.tar"]}]' >manifest.json
    tar -c manifest.json config.json layer.tar | ctr -n k8s.io images import -
}

inside() {
    [[ $$ == 1 ]]  # only in the namespaces that `up` makes
    cd "$state"
    isolate
    configure
    export KUBECONFIG=$state/kubeconfig KUBECACHEDIR=$state/cache
    start etcd --listen-client-urls=http://127.0.0.1:2379 --advertise-client-urls=http://127.0.0.1:2379 --unsafe-no-fsync
    start containerd --config containerd.toml
    start kube-apiserver --etcd-servers=http://127.0.0.1:2379 --advertise-address=$address --cert-dir=. \
        --token-auth-file=tokens --authorization-mode=RBAC --service-cluster-ip-range=10.96.0.0/24 \
        --kubelet-preferred-address-types=InternalIP \
        --service-account-key-file=key --service-account-signing-key-file=key --service-account-issuer=node
    await ctr version
    load_busybox
    await kubectl get --raw=/readyz
    start kube-controller-manager --kubeconfig=kubeconfig --leader-elect=false --secure-port=0 \
        --root-ca-file=apiserver.crt --service-account-private-key-file=key --flex-volume-plugin-dir="$state/plugins"
    start kube-scheduler --kubeconfig=kubeconfig --leader-elect=false --secure-port=0
    start kubelet --kubeconfig=kubeconfig --config=kubelet.yaml --node-ip=$address
    # The zeros leave the settings of connection tracking alone; some of them are the whole machine's.
    start kube-proxy --kubeconfig=kubeconfig --proxy-mode=nftables --cluster-cidr=10.244.0.0/24 --oom-score-adj=0 \
        --conntrack-max-per-core=0 --conntrack-tcp-timeout-established=0 --conntrack-tcp-timeout-close-wait=0
    start coredns
    await kubectl wait --for=condition=Ready node/node
    await kubectl get serviceaccount default
    touch ready
    wait
}

case ${1:-} in
    check) check ;;
    install | up | down | inside) "$1" ;;
    load) load "$3" ;;
    *) sed -n '2,7s/^# //p' "$0" >&2 && exit 2 ;;
esac
