<?xml version="1.0" encoding="utf-8"?>
<service>
  <short>Tartan</short>
  <description>Traffic between the nodes of a Tartan cluster: VXLAN, the sleeve, gossip, WireGuard and IPsec.</description>
  <port protocol="udp" port="8472"/>
  <port protocol="udp" port="8473"/>
  <port protocol="udp" port="8474"/>
  <port protocol="tcp" port="8474"/>
  <port protocol="udp" port="8477"/>
  <protocol value="esp"/>
</service>
