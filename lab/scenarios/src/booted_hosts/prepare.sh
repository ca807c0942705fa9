# Configures all three network managers for a static address, and enables only the host's own services.
echo "n$NUMBER" >/etc/hostname
printf '%032d\n' "$NUMBER" >/etc/machine-id
rm -f /etc/resolv.conf /var/lib/dbus/machine-id
echo 'nameserver 127.0.0.1' >/etc/resolv.conf
echo '127.0.0.1 localhost' >/etc/hosts
printf '[Match]\nName=eth0\n[Network]\nAddress=192.0.2.%s/24\nGateway=192.0.2.254\n' "$NUMBER" >/etc/systemd/network/50-lan.network
printf '[connection]\nid=lan\ntype=ethernet\ninterface-name=eth0\n[ipv4]\nmethod=manual\naddress1=192.0.2.%s/24,192.0.2.254\n[ipv6]\nmethod=link-local\n' \
  "$NUMBER" | install -m 600 /dev/stdin /etc/NetworkManager/system-connections/lan.nmconnection
case $SERVICES in
  *networking*) printf 'auto eth0\niface eth0 inet static\n address 192.0.2.%s/24\n gateway 192.0.2.254\n' "$NUMBER" >/etc/network/interfaces ;;
esac
printf 'ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379\nETCD_ADVERTISE_CLIENT_URLS=http://192.0.2.%s:2379\n' "$NUMBER" >/etc/default/etcd
systemctl --root=/ -q disable networking NetworkManager firewalld ufw etcd podman podman.socket podman-restart podman-auto-update
systemctl --root=/ -q mask apt-daily.timer apt-daily-upgrade.timer podman-auto-update.timer console-getty getty@tty1
systemctl --root=/ -q enable $SERVICES
