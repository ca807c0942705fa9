#!/bin/sh
# A stand-in for calico-node 3.32 with a VXLAN pool, without policies. It runs in the node's root directory.
set -eu
trap 'exit 0' TERM
export PATH=/run/cache/bin:/usr/sbin:/usr/bin KUBECONFIG=/run/node/admin.conf HOME=/tmp
prefix=projectcalico.org

own_block() {
  kubectl get ipamblocks --output=json |
    jq -r --arg own "host:$NODE" 'first(.items[].spec | select(.affinity == $own and .unallocated != []) | .cidr)'
}
# The first free block is the most likely to collide with Tartan's.
for number in $(seq 0 255); do
  block=$(own_block)
  [ -z "$block" ] || break
  jq -n --arg n "$number" --arg node "$NODE" '{apiVersion: "crd.projectcalico.org/v1", kind: "IPAMBlock",
    metadata: {name: "10-244-\($n)-0-26"}, spec: {cidr: "10.244.\($n).0/26", affinity: "host:\($node)", unallocated: [2]}}' |
    kubectl create --filename=- || true
done
tunnel=${block%.*}.63
kubectl annotate node "$NODE" --overwrite "$prefix/IPv4Address=$ADDRESS/24" "$prefix/IPv4VXLANTunnelAddr=$tunnel"

echo 1 >/proc/sys/net/ipv4/ip_forward
mkdir -p /run/calico /var/lib/calico
ip route replace blackhole "$block" proto 80
if iptables -t nat -N cali-nat-outgoing; then
  iptables -t nat -A cali-nat-outgoing -s 10.244.0.0/16 ! -d 10.244.0.0/16 -j MASQUERADE
  iptables -t nat -A POSTROUTING -m comment --comment cali:test -j cali-nat-outgoing
fi

# Prints the name, underlay address, tunnel address, block and optional MAC address for each block, this node's first.
blocks() {
  kubectl get nodes,ipamblocks --output=json | jq -r --arg p $prefix --arg own "$NODE" '.items as $all
    | $all | sort_by(.metadata.name != $own)[].metadata | .name as $name | .annotations as $a
    | select($a[$p + "/IPv4VXLANTunnelAddr"]) | $all[].spec | select(.affinity == "host:" + $name)
    | [$name, $a[$p + "/IPv4Address"], $a[$p + "/IPv4VXLANTunnelAddr"], .cidr, $a[$p + "/VXLANTunnelMACAddr"]] | join(" ")'
}
follow() {
  blocks | while read -r name address gateway range mac; do
    mac=${mac:-66$(printf %s "$name" | sha1sum | cut -c 1-10 | sed 's/../:&/g')}
    if [ "$name" != "$NODE" ]; then
      ip neighbor replace "$gateway" lladdr "$mac" nud permanent dev vxlan.calico
      bridge fdb replace "$mac" dst "${address%/*}" self permanent dev vxlan.calico
      ip route replace "$range" via "$gateway" dev vxlan.calico onlink
    elif ! ip -d -o link show vxlan.calico | grep -q "$mac.* dev eth0"; then
      # Felix replaces a device that has other settings.
      ip link delete vxlan.calico || true
      ip link add vxlan.calico address "$mac" up type vxlan id 4096 local "$ADDRESS" dev eth0 dstport 4789 nolearning
      ip address add "$tunnel/32" dev vxlan.calico
    fi
  done
}
follow
touch /run/calico/ready
{
  kubectl get ipamblocks --watch --output=name &
  kubectl get nodes --watch --output=json | jq --unbuffered -c '.metadata.annotations | with_entries(select(.key | test("calico")))'
} | while read -r change; do
  [ "$change" = "${last:-}" ] || follow
  last=$change
done &
wait
