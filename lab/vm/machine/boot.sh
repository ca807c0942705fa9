#!/bin/sh
# The first process of a test machine that boots with systemd. It waits for /run/power, so that the cable can be plugged in first.
# Arguments: $1 is the root file system, $2 the folder that keeps the machine's writes, $3 the host name, and $4 a shared folder.
set -e
cd "$2"
mkdir -p upper work root
mount -t overlay -o "lowerdir=$1,upperdir=upper,workdir=work" overlay root
# Image layers cannot be stored on overlayfs.
for each in docker containerd containers; do
  mkdir -p "$each" "root/var/lib/$each"
  mount --bind "$each" "root/var/lib/$each"
done
cat /proc/sys/kernel/random/uuid >boot-id
cd root
mkdir -p site
mount --bind "$4" site
echo "$3" >/proc/sys/kernel/hostname

# The kernel is shared, so only the settings of the machine's own network namespace are writable.
mount -t proc proc proc
mount --bind -o ro proc/sys proc/sys
mount --bind /proc/sys/net proc/sys/net
mount --bind ../boot-id proc/sys/kernel/random/boot_id
[ ! -e proc/sysrq-trigger ] || mount --bind /dev/null proc/sysrq-trigger
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
for each in run dev; do mount -t tmpfs -o mode=755 tmpfs "$each"; done
mkdir -p dev/net dev/pts run/tartan/bpf
cp -a /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty dev
cp -a /dev/net/tun dev/net
mount -t devpts -o newinstance,ptmxmode=666 devpts dev/pts
ln -s pts/ptmx dev/ptmx
ln -s /proc/self/fd/0 dev/stdin
# The agent mounts no BPF file system in a container.
mount -t bpf -o mode=700 bpf run/tartan/bpf
pivot_root . mnt
cd /
umount -l /mnt
mount --make-rshared /

echo ready
exec >/dev/null
until [ -e /run/power ]; do sleep 0.02; done
ip link set eth0 down
exec setpriv --bounding-set=-sys_module,-sys_time,-sys_boot,-sys_rawio,-syslog,-audit_control,-mac_admin \
  env -i container=tartan /usr/lib/systemd/systemd
