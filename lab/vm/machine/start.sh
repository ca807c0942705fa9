#!/bin/sh
# The init process of a test machine that runs in Linux namespaces. Mounts the machine's file systems, and reaps orphaned processes.
# Arguments: $1 is the root file system, $2 an empty folder, $3 the host name, and $4 an optional folder shared with other machines.
set -e
mount -t tmpfs -o mode=755 tmpfs "$2"
mkdir "$2/upper" "$2/work" "$2/root"
mount -t overlay -o "lowerdir=$1,upperdir=$2/upper,workdir=$2/work" overlay "$2/root"
cd "$2/root"
mount -t proc proc proc
mount -t sysfs sysfs sys
mount --rbind /dev dev
mount -t tmpfs -o mode=755 tmpfs run
mkdir run/lock
if [ -n "$4" ]; then
  mkdir site
  mount --bind "$4" site
  # podman's semaphores and container image layers cannot be stored on overlayfs, so these directories use tmpfs.
  for each in dev/shm var/lib/docker var/lib/containerd var/lib/containers; do
    mkdir -p "$each"
    mount -t tmpfs tmpfs "$each"
  done
fi
if [ -n "$CONTROL_GROUPS" ]; then
  mount -t tmpfs -o mode=755 tmpfs sys/fs/cgroup
  for each in $CONTROL_GROUPS; do
    hierarchy=$(basename "$(dirname "$each")")
    mkdir "sys/fs/cgroup/$hierarchy"
    mount --bind "$each" "sys/fs/cgroup/$hierarchy"
  done
else
  mount -t cgroup2 cgroup2 sys/fs/cgroup
fi
pivot_root . mnt
cd /
umount -l /mnt
echo "$3" >/proc/sys/kernel/hostname
ip link set lo up
echo ready
exec >/dev/null
while :; do
  sleep 1000 &
  wait $!
done
