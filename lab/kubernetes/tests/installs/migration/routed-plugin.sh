#!/bin/sh
# A stand-in for Calico's CNI plugin, which delegates to the reference plugins ptp and host-local. Like the real one, it asks the
# API server for the node's range, and adds pods whether or not the node's daemons run.
set -eu
export KUBECONFIG=/run/node/admin.conf HOME=/tmp
if [ "$CNI_COMMAND" = VERSION ]; then
  echo '{"cniVersion": "0.3.1", "supportedVersions": ["0.3.1"]}'
  exit
fi
config=$(cat)
case $CNI_COMMAND$config in
DEL*) subnet=10.244.0.0/16 ;;
*usePodCidr*) subnet=$(kubectl get node "$(hostname)" --output='jsonpath={.spec.podCIDR}') ;;
*) subnet=$(kubectl get ipamblocks --output=json | jq -r --arg own "host:$(hostname)" \
  'first(.items[].spec | select(.affinity == $own and .unallocated != []) | .cidr)') ;;
esac
echo "$config" | jq --arg subnet "$subnet" '{cniVersion, name, type: "ptp", mtu: 1450,
  ipam: {type: "host-local", ranges: [[{subnet: $subnet}]], routes: [{dst: "0.0.0.0/0"}]}}' | /opt/cni/bin/ptp
