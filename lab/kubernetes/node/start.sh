#!/bin/sh
# The init process of a test node. It mounts the node's file systems, and restarts containerd and the kubelet as systemd would.
# The node gets no CNI plugin and no network setting: those are Tartan's job.
# Arguments: $1 is the node's directory on the host, $2 its name, $3 the cache directory, and $4 the directory of the built programs.
set -e
disk=$1/disk
stage=$1/stage
mkdir -p "$stage" "$disk/opt" "$disk/var/lib" "$disk/var/log" "$disk/var/tmp"
mount -t tmpfs -o mode=755 tmpfs "$stage"
cd "$stage"
mkdir node lock settings cache workspace
mount --bind "$1" node
mount --bind "$3" cache
mount --bind "$4" workspace

for directory in etc usr; do
  mkdir -p "$disk/$directory" "$disk/$directory.work"
  mount -t overlay -o "lowerdir=/$directory,upperdir=$disk/$directory,workdir=$disk/$directory.work" overlay "/$directory"
done
mount --bind "$disk/opt" /opt
mount --bind "$disk/var" /var
mount -t tmpfs -o mode=1777 tmpfs /tmp
if [ ! -L /var/run ]; then
  ln -s /run /var/run
  rm -rf /etc/cni /etc/kubernetes /etc/hosts /etc/resolv.conf /etc/machine-id
  mkdir -p /etc/kubernetes/manifests
  echo "127.0.0.1 localhost $2" >/etc/hosts
  echo "nameserver 192.0.2.2" >/etc/resolv.conf
  printf '%s' "$1" | md5sum | cut -c 1-32 >/etc/machine-id
  cp cache/lib/* /usr/local/lib
  ldconfig -X
fi

# A new sysfs shows the node's own links, and new cgroup mounts show only its own groups. The old /sys is unmounted first, because
# the kubelet expects every cgroup hierarchy in the mount table to be usable, even one that another mount hides.
umount --lazy /sys
mount -t sysfs sysfs /sys
if [ -d /sys/fs/bpf ]; then mount -t bpf bpf /sys/fs/bpf; fi
hierarchies=$(cut -d : -f 2 /proc/self/cgroup | grep -v '^name=' || true)
if [ -n "$hierarchies" ]; then
  mount -t tmpfs -o mode=755 tmpfs /sys/fs/cgroup
  for controllers in $hierarchies; do
    mkdir "/sys/fs/cgroup/$controllers"
    mount -t cgroup -o "$controllers" cgroup "/sys/fs/cgroup/$controllers"
  done
else
  mount -t cgroup2 cgroup2 /sys/fs/cgroup
  mkdir /sys/fs/cgroup/init
  echo 0 >/sys/fs/cgroup/init/cgroup.procs
  sed 's/[a-z_]\+/+&/g' /sys/fs/cgroup/cgroup.controllers >/sys/fs/cgroup/cgroup.subtree_control
fi

# The kubelet would set these sysctls for the whole host. Bind-mounted files show it the values that it wants, so it changes nothing.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
  kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
  file=$stage/settings/$(echo "${setting%=*}" | tr / .)
  echo "${setting#*=}" >"$file"
  mount --bind "$file" "/proc/sys/${setting%=*}"
done
echo "$2" >/proc/sys/kernel/hostname
# Unmounts /run/netns before /run is replaced. Otherwise containerd would read the propagation mode of that hidden mount.
if mountpoint -q /run/netns; then umount --lazy /run/netns; fi
mount --rbind "$stage" /run
cd /
# The node must not change the host's files.
mount -o remount,bind,ro /
mount --make-rshared /
trap 'exit 0' TERM
echo ready
exec >/dev/null
set +e
while :; do
  containerd --config /run/node/containerd.toml
  sleep 1
done >>/run/node/containerd.log 2>&1 &
while sleep 0.3; do
  [ -e /var/lib/kubelet/config.yaml ] && [ -e /var/lib/kubelet/kubeadm-flags.env ] || continue
  . /var/lib/kubelet/kubeadm-flags.env
  # shellcheck disable=SC2086
  kubelet $KUBELET_KUBEADM_ARGS --config=/var/lib/kubelet/config.yaml --kubeconfig=/etc/kubernetes/kubelet.conf \
    --bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf
done >>/run/node/kubelet.log 2>&1 &
wait
