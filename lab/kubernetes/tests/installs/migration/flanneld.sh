#!/bin/sh
# A stand-in for flanneld with --kube-subnet-mgr, --ip-masq and the backend vxlan, written from the behavior of flannel 0.28
# (pkg/subnet/kube, pkg/backend/vxlan, pkg/trafficmngr/iptables). It runs in the node's root directory.
set -eu
trap 'exit 0' TERM
export PATH=/run/cache/bin:/usr/sbin:/usr/bin KUBECONFIG=/run/node/admin.conf HOME=/tmp
network=10.244.0.0/16
prefix=flannel.alpha.coreos.com
subnet=$(kubectl get node "$NODE" --output='jsonpath={.spec.podCIDR}')

echo 1 >/proc/sys/net/ipv4/ip_forward
# flanneld adopts an existing device, and exits if a device of another name has its VNI.
[ -e /sys/class/net/flannel.1 ] || ip link add flannel.1 type vxlan id 1 local "$ADDRESS" dev eth0 dstport 8472 nolearning
ip address replace "${subnet%/*}/32" dev flannel.1
ip link set flannel.1 up

rule() {
  table=$1
  shift
  iptables -t "$table" -C "$@" 2>/dev/null || iptables -t "$table" -A "$@"
}
iptables -t nat -N FLANNEL-POSTRTG 2>/dev/null || true
iptables -N FLANNEL-FWD 2>/dev/null || true
rule nat POSTROUTING -m comment --comment 'flanneld masq' -j FLANNEL-POSTRTG
rule nat FLANNEL-POSTRTG -m mark --mark 0x4000/0x4000 -m comment --comment 'flanneld masq' -j RETURN
rule nat FLANNEL-POSTRTG -s "$subnet" -d $network -m comment --comment 'flanneld masq' -j RETURN
rule nat FLANNEL-POSTRTG -s $network -d "$subnet" -m comment --comment 'flanneld masq' -j RETURN
rule nat FLANNEL-POSTRTG ! -s $network -d "$subnet" -m comment --comment 'flanneld masq' -j RETURN
rule nat FLANNEL-POSTRTG -s $network ! -d 224.0.0.0/4 -m comment --comment 'flanneld masq' -j MASQUERADE --random-fully
rule nat FLANNEL-POSTRTG ! -s $network -d $network -m comment --comment 'flanneld masq' -j MASQUERADE --random-fully
rule filter FORWARD -m comment --comment 'flanneld forward' -j FLANNEL-FWD
rule filter FLANNEL-FWD -s $network -m comment --comment 'flanneld forward' -j ACCEPT
rule filter FLANNEL-FWD -d $network -m comment --comment 'flanneld forward' -j ACCEPT

kubectl annotate node "$NODE" --overwrite $prefix/kube-subnet-manager=true $prefix/backend-type=vxlan "$prefix/public-ip=$ADDRESS" \
  "$prefix/backend-data={\"VNI\":1,\"VtepMAC\":\"$(cat /sys/class/net/flannel.1/address)\"}"
mkdir -p /run/flannel
printf 'FLANNEL_NETWORK=%s\nFLANNEL_SUBNET=%s\nFLANNEL_MTU=1450\n' $network "$subnet" >/run/flannel/subnet.env

kubectl get nodes --watch --output=json |
  jq --unbuffered -r --arg own "$NODE" --arg p $prefix '.metadata.annotations as $a
    | select(.metadata.name != $own and $a[$p + "/kube-subnet-manager"] == "true" and $a[$p + "/backend-type"] == "vxlan")
    | "\(.spec.podCIDR) \($a[$p + "/backend-data"] | fromjson.VtepMAC) \($a[$p + "/public-ip"])"' |
  while read -r range mac address; do
    ip neighbor replace "${range%/*}" lladdr "$mac" nud permanent dev flannel.1
    bridge fdb replace "$mac" dst "$address" self permanent dev flannel.1
    ip route replace "$range" via "${range%/*}" dev flannel.1 onlink
  done &
wait
