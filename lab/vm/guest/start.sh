#!/bin/sh
# The init program of a virtual machine without systemd. Mounts the file systems that systemd would mount, and runs the test command.
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root LANG=C.UTF-8
mkdir -p /dev/pts /dev/shm /run/lock /run/netns
mount -t devpts -o gid=5,mode=620,ptmxmode=666 devpts /dev/pts
mount -t tmpfs -o mode=1777 shm /dev/shm
mount -t cgroup2 cgroup2 /sys/fs/cgroup
mount -t bpf bpf /sys/fs/bpf
ln -s /proc/self/fd /dev/fd
hostname debian
ip link set lo up
/run/vm/run
echo o >/proc/sysrq-trigger
while :; do sleep 1000; done
