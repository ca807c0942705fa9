#!/bin/busybox sh
# The first program of the initramfs: loads the modules that the disks need, and switches to the root file system.
/bin/busybox --install -s /bin
export PATH=/bin
mount -t devtmpfs dev /dev
mount -t proc proc /proc
mount -t sysfs sys /sys
for module in /early/*.ko; do insmod "$module"; done
mount -t ext4 -o noatime /dev/vda /root || exec poweroff -f
mount -t ext4 -o ro /dev/vdb /root/usr/lib/modules
mount -t tmpfs -o mode=755 run /root/run
mount -t tmpfs -o mode=1777 tmp /root/tmp
mkdir /root/run/vm
cp /run/* /root/run/vm
number=0
while read -r folder; do
  mkdir -p "/root$folder"
  mount -t virtiofs -o ro "folder$number" "/root$folder"
  number=$((number + 1))
done </run/folders
start=/run/vm/start
if [ -f /run/run.service ]; then
  units=/root/run/systemd/system
  mkdir -p "$units/multi-user.target.wants"
  cp /run/run.service "$units"
  ln -s ../run.service "$units/multi-user.target.wants"
  start=/sbin/init
fi
for each in dev proc sys; do mount --move "/$each" "/root/$each"; done
exec switch_root /root $start
