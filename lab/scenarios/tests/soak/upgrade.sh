# Shell functions that the test in upgrade.rs runs on the hosts n1 and n2. Both hosts share the folder /site.
eventually() {
  end=$(($(date +%s) + 30))
  until "$@" >/dev/null 2>&1; do [ "$(date +%s)" -lt "$end" ] || { "$@"; return; }; sleep 0.1; done
}

agent_has_version() { tartan status -o json | grep "\"version\": *\"$1\""; }

install_old() {
  number=$(hostname | tr -d n)
  ip address add "192.0.2.$number/24" dev eth0
  ip address add "2001:db8::$number/64" dev eth0 nodad
  ip route add default via 192.0.2.254
  mkdir -p /run/systemd/system /etc/tartan /site/probes
  echo 'store = "sqlite:///site/tartan.db"' >/etc/tartan/tartand.toml
  # In a mount namespace, the agent uses BPF only with this setting. On a real host, BPF is the default.
  mount --mkdir -t bpf bpf /run/bpf
  echo 'bpf_dir = "/run/bpf"' >>/etc/tartan/tartand.toml
  # The host has no service manager. The packages' own scripts restart the agent through this stand-in.
  cat >/usr/local/bin/deb-systemd-invoke <<'END'
#!/bin/sh
if [ -f /run/agent.pid ]; then
  pid=$(cat /run/agent.pid)
  kill "$pid"
  while [ -d "/proc/$pid" ]; do sleep 0.02; done
fi
[ "$1" != stop ] || exit 0
setsid tartand >>/root/tartand.log 2>&1 &
echo $! >/run/agent.pid
END
  chmod +x /usr/local/bin/deb-systemd-invoke
  dpkg -i /site/old.deb
  eventually agent_has_version "$(dpkg-deb --field /site/old.deb Version)"
  eventually sh -c 'ls /run/bpf | grep node_ipv4'
}

create_network() {
  tartan apply -f - <<END
apiVersion: tartan.dev/v1alpha1
kind: ClusterNetwork
metadata: {name: default}
spec: {$1, pools: [{cidr: 10.244.0.0/16}, {cidr: "fd00:244::/56"}]}
END
  [ "$1" = "preset: flannel" ] || tartan apply -f - <<END
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: only-pods, namespace: default}
spec: {podSelector: {}, ingress: [{from: [{podSelector: {}}]}]}
END
}

add_pod() {
  ip netns add "$1"
  echo '{"cniVersion":"1.0.0","name":"tartan","type":"tartan-cni"}' |
    CNI_COMMAND=ADD CNI_CONTAINERID=$1-$(hostname) CNI_NETNS=/run/netns/$1 CNI_IFNAME=eth0 CNI_PATH=/opt/cni/bin \
      CNI_ARGS="K8S_POD_NAMESPACE=${2:-default};K8S_POD_NAME=$1-$(hostname)" /opt/cni/bin/tartan-cni
  ip -n "$1" -o address show eth0 scope global | sed -E 's|.*inet6? ([^/]*)/.*|\1|' >"/site/$1-$(hostname)"
}

start_probes() {
  for to in $(cat /site/server-*); do
    eventually ip netns exec client ping -c1 -W1 "$to"
    log=/site/probes/$(hostname)-$to
    touch "$log"
    setsid ip netns exec client ping -n -i 0.002 "$to" >"$log" 2>&1 &
  done
}

# The policy denies this pod, because it is in another namespace.
start_denied_probes() {
  add_pod stranger other
  for to in $(cat /site/server-*); do
    setsid ip netns exec stranger ping -n -O -i 0.01 "$to" >>"/site/denied-$(hostname)" 2>&1 &
  done
}

# Only a node with bridged pods keeps the table.
table_handle() {
  [ -z "$(bridge link show)" ] || nft --handle list table bridge tartan | grep -o -m1 'handle [0-9]*'
}

upgrade_to() {
  handle=$(table_handle)
  old_lines=$(wc -l </root/tartand.log)
  dpkg -i /site/new.deb
  eventually agent_has_version "$1"
  eventually tartan status
  tail -n "+$((old_lines + 1))" /root/tartand.log | grep 'guards use BPF'
  # Recreating the table would drop bridged packets for a moment.
  [ "$(table_handle)" = "$handle" ]
}
