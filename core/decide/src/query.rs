//! Read-only functions of the [`World`]: the answers to CLI commands, and the configuration of the agent's components.

mod announcements;
pub(crate) mod check;
pub(crate) mod denials;
pub(crate) mod enforcement;
mod evaluation;
pub(crate) mod explain;
pub(crate) mod fast_path;
pub(crate) mod flows;
pub(crate) mod forecast;
mod forwarding;
mod gateways;
pub(crate) mod outages;
pub(crate) mod policies;
mod pool_paths;
pub(crate) mod proxy;
pub(crate) mod report;
pub(crate) mod resolve;
pub(crate) mod services;
pub(crate) mod survey;
pub(crate) mod topology;
mod translations;

pub use crate::addresses::{is_node_address, node_at};
pub use crate::bgp::carried::uncarried_services;
pub use crate::bgp::gaps::{bgp_warnings, bypassed_filters, missing_session, missing_sessions};
pub use crate::bgp::{
    bgp_blocks_of, bgp_peers, bgp_prefixes, bgp_speaker, has_bgp_failover, learned_route_context,
    routers_off_uplink,
};
pub use crate::containers::{
    awaits_labels, bypassing_containers, docker_subnets, subnet_network, unknown_labels,
};
pub use crate::decide::decide;
pub use crate::dns::{
    NameClient, NamedContainer, ProjectServices, SharedName, address_owner, addresses_named,
    is_kept_by_project, lacks_name_servers, name_clients, name_servers, named_containers, shared_names,
};
pub use crate::ipam::blocks::{is_only_full, pool_blocks};
pub use crate::ipam::calico::pools_shared_with_calico;
pub use crate::ipam::fixed::keeps_fixed_address;
pub use crate::ipam::request::{admits, admits_pod};
pub use crate::lookups::{
    changed_lookup_clients, local_pod_at, lookup_clients, lookup_defaults, trusted_resolvers,
};
pub use crate::networks::conflict::{conflicts, pool_conflict};
pub use crate::networks::pools::{pod_cidrs_without_pool, unused_pod_cidrs};
pub use crate::paths::encryption::shared_key;
pub use crate::paths::probe_targets::{packet_sizes, probe_targets, tunnel_devices, unprobed_peers};
pub use crate::paths::sleeve_setup::sleeve_setup;
pub use crate::paths::wireguard::wireguard_peers;
pub use crate::paths::{
    blocked_by_nat, carrier, fallback, ipsec_failure, missing_keys, pod_mtu, sent_in_the_clear,
};
pub use crate::segment::{datapath, stations};
pub use crate::services::node::infrastructure;
pub use crate::services::reach::{has_services, is_only_proxy};
pub use announcements::{LinkAddress, link_addresses, unannounced_addresses};
pub use check::interface_differences;
pub use denials::{report_denials, report_logged, report_logged_for_peer, report_refused_requests};
pub use enforcement::enforcement_obstacle;
pub use explain::service::{ServiceTargets, service_targets};
pub use explain::{explain, explain_service, looked_up, service_named};
pub use fast_path::{NoFastPath, fast_path, pod_link, tracks_connections};
pub use flows::{
    DeniedPacket, NoFlowLog, describe_connection, describe_denial, describe_new_connection, describe_request,
    evaluate_connections, evaluate_with_stand_ins, logged_ranges, node_and_name_at, published_ports,
};
pub use forecast::{
    allowed_connections, ending_connections, is_group_address, lint_policies, unmatched_selectors,
};
pub use forwarding::direct_uplink;
pub use gateways::{
    GatewayElection, GatewayFitness, gateway_addresses, gateway_conflict, gateway_election,
    gateways_with_service_addresses, needs_bgp_for_gateways, report_gateways, set_gateway_age,
    source_changes, split_gateway, vacant_gateways,
};
pub use proxy::{answer_proxy, has_request_rules, pods_needing_proxy, proxied_pods};
pub use report::{
    add_result, desired_state, has_object, is_abandoned, least_preferred, pods_without_interface,
    report_all_endpoints, report_endpoints, report_ipam, report_networks, report_nodes, report_peers,
    report_route, report_routes, report_uplink,
};
pub use resolve::stranded_pods;
pub use services::{complete_services, health_checks, report_services, service_addresses, waiting_services};
pub use survey::{has_staged_policies, with_staged};
pub use translations::TranslationCheck;
