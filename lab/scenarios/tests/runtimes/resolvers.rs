//! Tests that containers keep the DNS servers that the user configured, and that policy rules with domain names use the answers
//! of these servers.

use tartan_model::Family;
use tartan_scenarios::lookups::{only_names, serve_names, server_address};
use tartan_scenarios::runtime_hosts::{Engine, Host};

/// Runs a private DNS server on `other`, and checks that a container on `host` uses it. The resolver of `host` does not know
/// the server's names.
pub(crate) fn containers_use_the_chosen_server(host: &Host, other: &Host) {
    let server = other.address(Family::Ipv4);
    serve_names(&other.netns(), (server, 53).into());
    if host.engine == Engine::Docker {
        host.end_docker("TERM");
        host.run(&format!(r#"echo '{{"dns": ["169.254.1.53", "{server}"]}}' >/etc/docker/daemon.json"#));
        host.start_engine("");
    }
    host.start(
        "office",
        &if host.engine == Engine::Podman { format!("--dns {server}") } else { String::new() },
    );
    host.assert_finds("office", "office.tartan", &host.addresses("office"));
    // Query Tartan's DNS server explicitly. Otherwise Docker would fall back to the second server and hide a failure.
    host.assert_finds("office", "h7.example.com 169.254.1.53", &[server_address(Family::Ipv4, 7)]);
    rules_allow_by_name(host, other);
}

fn rules_allow_by_name(host: &Host, other: &Host) {
    other.run("ip route add local 198.18.0.0/16 dev lo; mkdir -p /tmp/api; echo api >/tmp/api/index.html");
    other.run("busybox httpd -p 8099 -h /tmp/api </dev/null >/dev/null 2>&1");
    host.run(&format!("ip route add 198.18.0.0/16 via {}", other.address(Family::Ipv4)));
    let gets = |name: &str| {
        let get = format!("{} exec office timeout 3 wget -qO- http://{name}:8099/", host.engine);
        host.attempt(&get).stdout.trim() == "api"
    };
    assert!(gets("h1.other.test"), "{}", host.logs());
    host.run(&format!(
        "tartan apply --wait -f - <<'END'\n{}\nEND",
        only_names("office", &["*.allowed.test"])
    ));
    assert!(gets("alias2.allowed.test") && !gets("h1.other.test"), "{}", host.logs());
}
