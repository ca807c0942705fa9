#!/bin/sh
# Runs the test command in the virtual machine, and sends its output and exit code to the host through virtio ports.
for module in $(cat /run/vm/modules); do modprobe "$module"; done
set -- /dev/vport*p1
port=${1%1}
mkfifo /run/vm/out /run/vm/err
cat /run/vm/out >"${port}1" &
out=$!
cat /run/vm/err >"${port}2" &
err=$!
sh /run/vm/command </dev/null >/run/vm/out 2>/run/vm/err
code=$?
# A daemon that the command left behind may keep the output pipes open, so wait at most one second.
for try in 1 2 3 4 5 6 7 8 9 10; do
  kill -0 $out 2>/dev/null || kill -0 $err 2>/dev/null || break
  sleep 0.1
done
echo "$code" >"${port}3"
