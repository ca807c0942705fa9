#!/bin/sh
# A stand-in for flannel's CNI plugin, which delegates to the reference plugins bridge and host-local.
set -eu
saved=/var/lib/cni/flannel/${CNI_CONTAINERID:-}
case $CNI_COMMAND in
ADD)
  . /run/flannel/subnet.env
  mkdir -p /var/lib/cni/flannel
  jq --arg subnet "$FLANNEL_SUBNET" --arg network "$FLANNEL_NETWORK" --argjson mtu "$FLANNEL_MTU" '.delegate + {
    cniVersion, name, type: "bridge", isGateway: true, ipMasq: false, mtu: $mtu,
    ipam: {type: "host-local", ranges: [[{subnet: $subnet}]], routes: [{dst: $network}]}}' >"$saved"
  exec /opt/cni/bin/bridge <"$saved"
  ;;
DEL)
  [ -e "$saved" ] || exit 0
  /opt/cni/bin/bridge <"$saved"
  rm "$saved"
  ;;
VERSION) echo '{"cniVersion": "0.3.1", "supportedVersions": ["0.3.1"]}' ;;
esac
