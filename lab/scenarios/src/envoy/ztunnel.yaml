# Simulates Istio's ztunnel in the client's pod. Connections to 127.0.0.1:15001 go through HBONE to the waypoint, for server port 8080.
static_resources:
  listeners:
  - name: outbound
    address: {socket_address: {address: 127.0.0.1, port_value: 15001}}
    filter_chains:
    - filters:
      - name: envoy.filters.network.tcp_proxy
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.filters.network.tcp_proxy.v3.TcpProxy
          stat_prefix: outbound
          cluster: waypoint
          tunneling_config: {hostname: "SERVER:8080"}
  clusters:
  - name: waypoint
    typed_extension_protocol_options:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
        explicit_http_config: {http2_protocol_options: {}}
    transport_socket:
      name: envoy.transport_sockets.tls
      typed_config:
        "@type": type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext
        common_tls_context:
          alpn_protocols: [h2]
          tls_certificates:
          - certificate_chain: {filename: /etc/envoy/tls/tls.crt}
            private_key: {filename: /etc/envoy/tls/tls.key}
          validation_context: {trusted_ca: {filename: /etc/envoy/tls/ca.crt}}
    load_assignment:
      cluster_name: waypoint
      endpoints: [{lb_endpoints: [{endpoint: {address: {socket_address: {address: WAYPOINT, port_value: 15008}}}}]}]
