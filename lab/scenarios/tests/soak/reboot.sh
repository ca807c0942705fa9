# Runs in a virtual machine with systemd. $1 is the step to run, and $2 the folder of the package. Further arguments name the
# container engines: docker, podman.
wait_for() {
  for try in $(seq 300); do "$@" >/dev/null 2>&1 && return; sleep 0.5; done
  echo "not within 150 s: $*" >&2
  journalctl -u tartand -u docker -u podman-restart -n 100 --no-pager >&2
  exit 1
}
step() { echo "$(cut -d' ' -f1 /proc/uptime) s: $*"; }
uplink() {
  ip link add eth0 type veth peer name wire
  ip address add 192.0.2.2/24 dev eth0
  ip link set eth0 up
  ip link set wire up
  ip route add default via 192.0.2.1
}
# Succeeds if the container is running, or if `tartan status` reports that Docker could not start the container.
is_up_or_named() {
  [ "$($1 inspect -f '{{.State.Running}}' "$2")" = true ] || { [ $1 = docker ] && tartan status | grep -w "$2"; }
}
address() { $1 inspect -f '{{.NetworkSettings.Networks.tartan.IPAddress}}' "$2"; }
page() { [ "$(busybox timeout 5 busybox wget -qO- "http://$(address $1 "$2")/")" = "$2" ]; }
# Succeeds if a container of the engine $1 resolves the name of a container of the engine $2.
finds() { $1 exec "$1-db" nslookup "$2-web.tartan" | grep -wF "$(address $2 "$2-web")"; }
has_containers() { [ "$(tartan endpoints -o json | grep -o '"pod"' | wc -l)" = "$1" ]; }

install() {
  step booted
  uplink
  dpkg -i "$1/tartan.deb"
  wait_for tartan get clusternetwork
  tartan init
  mkdir -p /image/bin /image/dev /image/etc /image/proc /image/run /image/sys /image/tmp
  cp /bin/busybox /image/bin
  for each in httpd nslookup sh; do ln -s busybox /image/bin/$each; done
  shift
  for engine in "$@"; do
    case $engine in
      # Docker must restart to use the DNS server that `tartan init` has configured.
      docker) systemctl restart docker ;;
      # podman has no daemon that starts containers at boot.
      podman) systemctl enable --now podman-restart ;;
    esac
    wait_for $engine network inspect tartan
    tar -C /image -c . | $engine import - bb
    for name in $engine-web $engine-db; do
      $engine run -d --stop-timeout 1 --restart always --name $name --network tartan \
        bb sh -c "echo $name >/index.html; exec httpd -f -h /"
      wait_for page $engine $name
    done
    step "two containers of $engine run"
  done
}

after_reboot() {
  step booted again
  uplink
  shift
  for engine in "$@"; do
    wait_for $engine version
    for name in $engine-web $engine-db; do
      wait_for is_up_or_named $engine $name
      $engine start $name
      wait_for page $engine $name
    done
    step "both containers of $engine answer"
  done
  for engine in "$@"; do
    for other in "$@"; do wait_for finds $engine $other; done
  done
  wait_for has_containers $((2 * $#))
}

"$@"
