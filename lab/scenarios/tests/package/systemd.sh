# Runs in a virtual machine with systemd. $1 is the step to run, $2 the folder of the new package, and $3 that of the previous release.
call() { # COMMAND CONTAINER
  echo '{"cniVersion":"1.0.0","name":"tartan","type":"tartan-cni"}' |
    CNI_COMMAND=$1 CNI_CONTAINERID=$2 CNI_NETNS=/run/netns/$2 CNI_IFNAME=eth0 CNI_PATH=/opt/cni/bin /opt/cni/bin/tartan-cni
}
add() {
  ip netns add "$1"
  ip -n "$1" link set lo up
  call ADD "$1" >/dev/null
}
address() { ip -n "$1" -4 -o address show eth0 | sed 's/.*inet \([0-9.]*\).*/\1/'; }
wait_for() {
  for try in $(seq 60); do "$@" 2>/dev/null && return; sleep 0.5; done
  echo "not within 30 s: $*" >&2
  journalctl -u tartand -n 50 --no-pager >&2
  exit 1
}
uplink() {
  ip link add eth0 type veth peer name wire
  ip address add 192.0.2.2/24 dev eth0
  ip link set eth0 up
  ip link set wire up
  ip route add default via 192.0.2.1
}
step() { echo "$(cut -d' ' -f1 /proc/uptime) s: $*"; }
pods_have_qdiscs() { test "$(tc qdisc show | grep -c 'clsact .* dev tt')" = 2; }
healthy() { tartan status >/dev/null; }
since() { tartan status -o json | grep '"since"'; }
is_since_later_than() { test "$(since)" != "$1"; }
gone() { if "$@"; then echo "still there: $*" >&2; exit 1; fi; }
is_running() { test "$(systemctl show -P SubState tartand)" = running; }
main_pid() { systemctl show -P MainPID tartand; }
monotonic() { systemctl show -P "$1TimestampMonotonic" tartand; }
reports_to_watchdog() { test "$(monotonic Watchdog)" -gt "$(monotonic ActiveEnter)"; }

install() {
  step booted
  uplink
  # Installs the previous release, and creates a network.
  dpkg -i "$2/tartan.deb"
  echo 'log = "info" # ours' >/etc/tartan/tartand.toml
  systemctl restart tartand
  wait_for test -S /run/tartan/tartand.sock
  printf 'apiVersion: tartan.dev/v1alpha1\nkind: ClusterNetwork\nmetadata: {name: default}\nspec: {preset: canal}\n' >/root/network.yaml
  wait_for tartan apply -f /root/network.yaml
  wait_for healthy
  add web
  add db
  # The previous release adds a qdisc to the link of a running pod, which drops packets for a moment.
  wait_for pods_have_qdiscs
  step the previous release has two pods
  # Upgrades the package while one pod pings the other 100 times a second.
  ip netns exec web ping -D -i 0.01 "$(address db)" >/root/ping &
  ping=$!
  old=$(main_pid)
  dpkg -i "$1/tartan.deb"
  wait_for healthy
  test "$(main_pid)" != "$old"
  sleep 2
  kill -INT $ping
  wait $ping || :
  tail -2 /root/ping
  sent=$(sed -n 's/ packets transmitted.*//p' /root/ping)
  test "$sent" -ge 100
  # The signal can stop ping before it reads the last reply.
  sed -n 's/.*bytes from.*icmp_seq=\([0-9]*\).*/\1/p' /root/ping >/root/answered
  for lost in $(seq $((sent - 1)) | grep -vxFf /root/answered); do
    grep -e "icmp_seq=$((lost - 1)) " -e "icmp_seq=$((lost + 1)) " /root/ping
    journalctl -u tartand -o short-unix --no-pager
    echo "the reply to ping $lost was lost" >&2
    exit 1
  done
  step upgraded
  grep -q ours /etc/tartan/tartand.toml
  tartan endpoints | grep -q web
  # Checks the systemd unit: the agent reports readiness, is restarted after a crash, and reloads its configuration on request.
  test "$(systemctl show -P Type tartand)" = notify
  wait_for reports_to_watchdog
  test -d /proc/sys/net/bridge
  old=$(main_pid)
  kill -KILL "$old"
  wait_for healthy
  test "$(main_pid)" != "$old"
  old=$(main_pid)
  since=$(since)
  systemctl reload tartand
  wait_for is_since_later_than "$since"
  test "$(main_pid)" = "$old"
  wait_for is_running
  step restarted and reloaded
  # Installs a mock container runtime that adds a container at the next boot, without checking that the agent is running.
  cat >/usr/local/bin/runtime <<'END'
#!/bin/sh
# The agent must have written its rules before it reports readiness, or the ADD can time out on a slow machine.
nft list chain inet tartan way_out >/dev/null || exit 1
ip netns add boot
echo '{"cniVersion":"1.0.0","name":"tartan","type":"tartan-cni"}' |
  CNI_COMMAND=ADD CNI_CONTAINERID=boot CNI_NETNS=/run/netns/boot CNI_IFNAME=eth0 CNI_PATH=/opt/cni/bin /opt/cni/bin/tartan-cni
END
  chmod +x /usr/local/bin/runtime
  printf '[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=/usr/local/bin/runtime\n[Install]\nWantedBy=multi-user.target\n' \
    >/etc/systemd/system/containerd.service
  systemctl enable containerd
}

after_reboot() {
  step booted again
  systemctl is-active tartand
  systemctl is-active containerd || { journalctl -b -u containerd -u tartand -o short-monotonic --no-pager; exit 1; }
  uplink
  wait_for healthy
  tartan endpoints | grep -q boot
  # The pods from before the reboot are gone, and their addresses are free.
  gone sh -c 'tartan endpoints | grep web'
  add late
  ip netns exec late ping -c 1 -W 2 "$(address boot)"
  step the runtime had its agent
  dpkg --purge tartan
  gone systemctl is-active tartand
  gone sh -c "ip -o link | grep -E ' (tartan|tt)'"
  gone sh -c 'nft list tables | grep tartan'
  test ! -e /var/lib/tartan -a ! -e /etc/tartan -a ! -e /run/tartan
}

# Needs Linux 6.9 and systemd 254.
reload_firewall() {
  has_policies() { nft list chain inet tartan-policy forward >/dev/null; }
  uplink
  dpkg -i "$1/tartan.deb"
  printf 'apiVersion: tartan.dev/v1alpha1\nkind: ClusterNetwork\nmetadata: {name: default}\nspec: {preset: canal}\n' >/root/network.yaml
  wait_for tartan apply -f /root/network.yaml
  wait_for healthy
  add web
  systemctl reload tartand
  wait_for is_running
  wait_for healthy
  systemctl stop tartand
  nft flush ruleset
  has_policies
  step the tables have survived a flush
  systemctl start tartand
  wait_for healthy
  add db
  dpkg -i --force-downgrade "$2/tartan.deb"
  wait_for healthy
  add old
  step the previous release has taken over
  dpkg -i "$1/tartan.deb"
  wait_for healthy
  systemctl stop tartand
  tartan uninstall --yes
  gone sh -c 'nft list tables | grep tartan'
}

"$1" "$2" "$3"
