# One rule of each kind that Docker, podman, kube-proxy, firewalld and Tailscale put on the path of forwarded packets.
for tables in iptables-nft ip6tables-nft; do
  $tables -N DOCKER-USER
  $tables -A FORWARD -j DOCKER-USER
  $tables -A FORWARD -o docker0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
  $tables -A FORWARD ! -i docker0 -o docker0 -p tcp --dport 80 -j ACCEPT
  $tables -P FORWARD DROP
  $tables -I FORWARD -m conntrack --ctstate INVALID -m comment --comment podman -j DROP
  $tables -I FORWARD -m mark --mark 0x4000/0x4000 -j ACCEPT
  $tables -I FORWARD -m conntrack --ctstate NEW -p tcp --dport 81 -j REJECT
  $tables -I FORWARD -i tailscale0 -j MARK --set-mark 0x40000/0xff0000
  $tables -t mangle -A PREROUTING -m conntrack --ctstate ESTABLISHED,RELATED -m connmark ! --mark 0/0xff0000 \
    -j CONNMARK --restore-mark --nfmask 0xff0000 --ctmask 0xff0000
  $tables -t nat -A PREROUTING -p tcp --dport 81 -m statistic --mode random --probability 0.5 -j REDIRECT
done
iptables-nft -A INPUT ! -s 127.0.0.0/8 -d 127.0.0.0/8 -m conntrack ! --ctstate RELATED,ESTABLISHED,DNAT -j DROP
iptables-nft -t raw -A PREROUTING -d 172.17.0.2 ! -i docker0 -j DROP
nft -f - <<'END'
table inet usual {
  chain refuse { reject with icmpx admin-prohibited; }
  map without_endpoints { type ipv4_addr . inet_proto . inet_service : verdict; elements = { 10.96.0.9 . tcp . 80 : goto refuse }; }
  map bridges { type ifname : verdict; elements = { "docker0" : jump refuse }; }
  chain before {
    type filter hook prerouting priority 10
    icmpv6 type { nd-router-advert, nd-neighbor-solicit } accept
    meta nfproto ipv6 fib saddr . mark . iif oif missing drop
    ct state established,related ct mark & 0xff0000 != 0 meta mark set ct mark & 0xff0000
  }
  chain forward {
    type filter hook forward priority 10
    oifname vmap @bridges
    ct state new ip daddr . meta l4proto . th dport vmap @without_endpoints
    ct state { established, related } accept
    ct status dnat accept
    ct state invalid drop
    ip6 daddr { ::/96, 2002::/24 } reject with icmpv6 addr-unreachable
  }
}
END
