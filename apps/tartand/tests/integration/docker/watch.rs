//! Tests of how the agent catches up with Docker after either of them was down.

use std::time::Duration;

use serde_json::json;
use tartan_model::ServiceState;

use super::engine::NETWORKS;
use super::{DB, NETWORK, POOL, Site, WEB};

fn site_with_containers() -> Site {
    let mut site = Site::start();
    site.docker.set_network(NETWORK, POOL, &[("c1", "web", WEB), ("c2", "db", DB)]);
    site.docker.set_containers(&[("c1", "web", "running", "", "web"), ("c2", "db", "running", "", "db")]);
    for endpoint in [WEB, DB] {
        let joined = site.join(endpoint, &json!({}));
        assert!(joined["InterfaceName"].is_object(), "{joined}");
    }
    assert!(site.agent.host_link("web").is_some() && site.agent.host_link("db").is_some());
    site
}

#[test]
fn containers_that_died_with_the_daemon_are_removed_at_the_next_connection() {
    let mut site = site_with_containers();
    site.docker.set_network(NETWORK, POOL, &[("c1", "web", WEB)]);
    site.docker.restart();
    site.until("the dead container's interface is gone", |site| site.agent.host_link("db").is_none());
    assert!(site.agent.host_link("web").is_some());
}

#[test]
fn a_container_that_joins_during_a_comparison_stays() {
    let mut site = site_with_containers();
    let (before, late) = (site.comparisons(), "eeee".repeat(16));
    site.docker.set_held(NETWORKS, true);
    site.docker.report("die");
    site.until("the agent compares", |site| site.comparisons() > before);
    assert!(site.join(&late, &json!({}))["InterfaceName"].is_object());
    // Docker's response predates the new container, and no longer lists `db`.
    site.docker.set_network(NETWORK, POOL, &[("c1", "web", WEB)]);
    site.docker.set_held(NETWORKS, false);
    site.until("the comparison has its effect", |site| site.agent.host_link("db").is_none());
    assert!(site.agent.host_link("eeeeeeeeeeee").is_some(), "named by its sandbox until Docker tells more");
}

#[test]
fn nothing_is_removed_while_an_answer_is_missing() {
    let mut site = site_with_containers();
    site.docker.set_response(&format!("/networks/{NETWORK}"), json!("no network"));
    site.docker.report("die");
    site.until_warned("DockerUnreachable", true);
    assert!(site.agent.host_link("web").is_some() && site.agent.host_link("db").is_some());
    site.docker.set_network(NETWORK, POOL, &[]);
    site.until("Docker answers again", |site| site.agent.host_link("web").is_none());
}

#[test]
fn a_container_is_named_once_docker_has_started_it() {
    let mut site = Site::start();
    site.docker.set_hanging(true);
    assert!(site.join(WEB, &json!({}))["InterfaceName"].is_object());
    assert!(site.agent.host_link(&WEB[..12]).is_some(), "named by its sandbox");
    site.docker.set_network(NETWORK, POOL, &[("c1", "web", WEB)]);
    site.docker.set_containers(&[("c1", "web", "running", "", "web")]);
    site.docker.set_hanging(false);
    site.docker.report("start");
    site.until("it has its name", |site| site.agent.host_link("web").is_some());
}

#[test]
fn the_network_is_made_again_after_a_prune() {
    let mut site = Site::start();
    site.until("the network is made", |site| !site.docker.created().is_empty());
    let network = site.docker.created().remove(0);
    assert_eq!((&network["Name"], &network["Driver"]), (&json!("tartan"), &json!("tartan")));
    assert_eq!(network["IPAM"], json!({"Driver": "tartan", "Config": [{"Subnet": POOL}]}));
    site.docker.report_about("network", "destroy");
    site.until("the network is made again", |site| site.docker.created().len() == 2);
    site.docker.set_network(NETWORK, "10.9.0.0/16", &[]);
    site.docker.restart();
    site.until_warned("DockerNetworkDiffers", true);
    assert_eq!(site.docker.created().len(), 2);
}

#[test]
fn networks_that_share_a_pool_are_reported() {
    let mut site = Site::start();
    let ipam = json!({"Driver": "tartan", "Config": [{"Subnet": POOL}]});
    let networks =
        ["tartan", "back"].map(|name| json!({"Id": name, "Name": name, "Driver": "tartan", "IPAM": ipam}));
    site.docker.set_response("/networks/tartan", networks[0].clone());
    site.docker.set_response("/networks/back", networks[1].clone());
    site.docker.set_response(NETWORKS, json!(networks));
    site.docker.restart();
    site.until_warned("DockerNetworksNotIsolated", true);
}

/// `tartan uninstall` tells the agent to stop creating networks before it deletes Docker's network.
#[test]
fn a_deleted_network_is_not_recreated_after_creation_is_disabled() {
    let mut site = Site::start();
    site.until("the network is made", |site| !site.docker.created().is_empty());
    site.docker.set_network(NETWORK, "10.9.0.0/16", &[]);
    site.docker.restart();
    site.until_warned("DockerNetworkDiffers", true);
    site.containers.as_ref().unwrap().stop_making_networks();
    site.docker.set_response(NETWORKS, json!([]));
    site.docker.report("destroy");
    site.until_warned("DockerNetworkDiffers", false);
    assert_eq!(site.docker.created().len(), 1);
}

#[test]
fn status_names_containers_that_stayed_down() {
    let mut site = Site::start();
    site.docker.set_network(NETWORK, POOL, &[]);
    let error = "plugin \"tartan\" not found";
    site.docker.set_containers(&[("c1", "web", "exited", error, "web"), ("c2", "db", "exited", "", "db")]);
    site.docker.restart();
    site.until_warned("ContainersStayedDown", true);
    let status = site.agent.status();
    assert!(status.warnings.iter().any(|text| text.contains("docker start web")), "{:?}", status.warnings);
    site.docker.set_network(NETWORK, POOL, &[("c1", "web", WEB)]);
    site.docker.set_containers(&[("c1", "web", "running", "", "web")]);
    site.docker.report("start");
    site.until_warned("ContainersStayedDown", false);
}

#[test]
fn a_container_that_survives_its_stop_signal_gets_no_connections_until_it_restarts() {
    let mut site = Site::start();
    site.docker.set_network(NETWORK, POOL, &[("c1", "web", WEB)]);
    site.docker.set_containers(&[("c1", "web", "running", "", "web")]);
    site.join(WEB, &json!({}));
    let state = |site: &Site| {
        let published = site.cluster.published_by(&site.agent.id());
        Some(published.first()?.role.as_ref().map_or(ServiceState::Running, |role| role.state))
    };
    let compare_twice = |site: &mut Site| {
        for _ in 0..2 {
            let before = site.comparisons();
            site.docker.report("die");
            site.until("the agent compares", |site| site.comparisons() > before);
        }
    };
    let event = |action: &str| json!({"Type": "container", "Action": action, "Actor": {"ID": "c1", "Attributes": {"signal": "15"}}});
    compare_twice(&mut site);
    site.until("it runs", |site| state(site) == Some(ServiceState::Running));
    site.docker.send(&event("kill"));
    site.until("it is stopping", |site| state(site) == Some(ServiceState::Stopping));

    // Docker still lists the container as running.
    site.cluster.advance(Duration::from_mins(11));
    compare_twice(&mut site);
    site.agent.settle();
    assert_eq!(state(&site), Some(ServiceState::Stopping));

    site.docker.send(&event("start"));
    site.until("it runs again", |site| state(site) == Some(ServiceState::Running));
}
