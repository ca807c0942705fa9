# Shell functions that the upgrade test runs on its machines. The hosts n1 and n2 share the folder /site.
eventually() {
  end=$(($(date +%s) + 30))
  until "$@" >/dev/null 2>&1; do [ "$(date +%s)" -lt "$end" ] || { "$@"; return; }; sleep 0.1; done
}

agent_has_version() { tartan status -o json | grep "\"version\": *\"$1\""; }

# The outside host also has all addresses that the mock DNS server answers with.
set_up_outside() {
  ip address add 192.0.2.254/24 dev br0
  ip address add 2001:db8::fe/64 dev br0 nodad
  ip route add local 198.18.0.0/16 dev lo
  ip route add local 2001:db8:100::/64 dev lo
  sysctl -w net.ipv6.ip_nonlocal_bind=1
}

install_old() {
  number=$(hostname | tr -d n)
  ip address add "192.0.2.$number/24" dev eth0
  ip address add "2001:db8::$number/64" dev eth0 nodad
  ip route add default via 192.0.2.254
  ip route add default via 2001:db8::fe
  mkdir -p /run/systemd/system /etc/tartan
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
}

# Port 81 is open to all, because the Service leads to it.
create_policy() {
  tartan apply --wait -f - <<END
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: only-pods, namespace: default}
spec:
  podSelector: {}
  ingress: [{from: [{podSelector: {}}]}, {ports: [{port: 81, protocol: TCP}, {port: 81, protocol: UDP}]}]
END
}

create_service() {
  tartan apply --wait -f - <<END
apiVersion: projectcalico.org/v3
kind: IPPool
metadata: {name: public-ipv4}
spec: {cidr: 192.0.2.224/28, allowedUses: [LoadBalancer]}
---
apiVersion: projectcalico.org/v3
kind: IPPool
metadata: {name: public-ipv6}
spec: {cidr: "2001:db8::100/120", allowedUses: [LoadBalancer]}
---
apiVersion: v1
kind: Service
metadata: {name: web}
spec:
  type: LoadBalancer
  selector: {app: server}
  ipFamilyPolicy: RequireDualStack
  ports: [{name: tcp, port: 80, targetPort: 81, protocol: TCP}, {name: udp, port: 80, targetPort: 81, protocol: UDP}]
END
}

add_pod() {
  ip netns add "$1"
  printf '{"cniVersion":"1.0.0","name":"tartan","type":"tartan-cni","args":{"cni":{"labels":[{"key":"app","value":"%s"}]}}}' "$1" |
    CNI_COMMAND=ADD CNI_CONTAINERID=$1-$(hostname) CNI_NETNS=/run/netns/$1 CNI_IFNAME=eth0 CNI_PATH=/opt/cni/bin \
      CNI_ARGS="K8S_POD_NAMESPACE=${2:-default};K8S_POD_NAME=$1-$(hostname)" /opt/cni/bin/tartan-cni
  ip -n "$1" -o address show eth0 scope global | sed -E 's|.*inet6? ([^/]*)/.*|\1|' >"/site/$1-$(hostname)"
}

reach_servers() {
  for to in $(cat /site/server-*); do
    eventually ip netns exec "$1" ping -c1 -W1 "$to"
  done
}

# Only a node with bridged pods keeps the table.
table_handle() {
  [ -z "$(bridge link show)" ] || nft --handle list table bridge tartan | grep -o -m1 'handle [0-9]*'
}

change_package() {
  handle=$(table_handle)
  old_lines=$(wc -l </root/tartand.log)
  dpkg -i "$1"
  eventually agent_has_version "$(dpkg-deb --field "$1" Version)"
  eventually tartan status
  tail -n "+$((old_lines + 1))" /root/tartand.log | grep 'guards use BPF'
  # Recreating the table would drop bridged packets for a moment.
  [ "$(table_handle)" = "$handle" ]
}
