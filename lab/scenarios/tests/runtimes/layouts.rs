//! Tests the network layouts of Compose applications: several networks, shared network stacks, internal networks and pods.

use tartan_scenarios::installed_hosts::Hosts;
use tartan_scenarios::policies::only_from;
use tartan_scenarios::runtime_hosts::Engine;
use tartan_vm::Release;

use crate::{apply, fetch, server, status_has};

fn service(name: &str) -> String {
    format!("-l tartan.dev/service={name} -l tartan.dev/ports=80")
}

#[test]
fn dockers_layouts_work_or_get_a_warning() {
    let Some(mut hosts) = Hosts::prepare(Release::Trixie, Engine::Docker) else { return };
    hosts.run("n1", "tartan init --preset canal; systemctl restart docker; docker network create own");
    hosts.wait_for("n1", "docker network inspect tartan");
    for (name, pool, options) in [("app", "10.50.0.0/16", ""), ("back", "10.51.0.0/16", "--internal")] {
        hosts.run("n1", &format!("tartan network create {name} --pool {pool}"));
        hosts.run(
            "n1",
            &format!("docker network create -d tartan --ipam-driver tartan --subnet {pool} {options} {name}"),
        );
    }
    services_work_without_the_default_route(&mut hosts);
    labels_are_never_ignored_silently(&mut hosts);

    // A network with containers would outlive its plugin, and delay every start of Docker.
    hosts.run("n1", "dpkg --purge tartan");
    assert_eq!(hosts.run("n1", "docker network ls -q -f driver=tartan"), "");
}

fn services_work_without_the_default_route(hosts: &mut Hosts) {
    hosts.run("n1", &server("--name two -l app=two --network own --network tartan"));
    hosts.run("n1", &server(&format!("--name web -l app=web --network tartan {}", service("shop"))));
    hosts.run("n1", &server("--name both -l app=two --network app --network tartan"));
    hosts.run("n1", "docker exec two ip route | grep 'default via 172'");
    hosts.run("n1", &apply(&only_from("web", &["two"])));
    hosts.wait_for("n1", &fetch("two", "shop"));
    hosts.wait_for("n1", &fetch("both", "shop"));
    hosts.run("n1", &format!("! {}", status_has("PolicyBypassed")));

    let closed = "{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: closed}, \
        spec: {podSelector: {matchLabels: {app: two}}, policyTypes: [Egress]}}";
    hosts.run("n1", &apply(closed));
    hosts.run("n1", &format!("! {}", fetch("two", "$(tartan services | grep -o '10[.][0-9.]*')")));
    hosts.wait_for("n1", &status_has("policies do not apply to the traffic of [a-z/]*two in"));
    hosts.run(
        "n1",
        "tartan explain two 192.0.2.254:80 | tr -s ' \n' ' ' | grep 'also in a network that is not'",
    );
    hosts.run("n1", "tartan delete networkpolicy closed");
}

fn labels_are_never_ignored_silently(hosts: &mut Hosts) {
    hosts.run("n1", "docker run -d --name vpn --network tartan busybox sleep 1000");
    hosts.run("n1", &server(&format!("--name rider --network container:vpn {}", service("shared"))));
    hosts.wait_for("n1", &fetch("web", "shared"));
    hosts.run("n1", "docker restart -t 0 vpn");
    hosts.wait_for("n1", "tartan services | grep 'shared.* 0/1 '");
    hosts.run("n1", "docker restart rider");
    hosts.wait_for("n1", &fetch("web", "shared"));
    hosts.run("n1", "docker rm -f rider");
    hosts.wait_for("n1", "! tartan services | grep shared");

    hosts.run("n1", &server(&format!("--name replica --network back {}", service("inner"))));
    hosts.wait_for("n1", &fetch("replica", "inner"));
    hosts.run("n1", &server("--name worker --network back"));
    hosts.wait_for("n1", &fetch("worker", "inner"));
    let address = "$(tartan services | grep inner | grep -o '10[.][0-9.]*')";
    hosts.run("n1", &format!("! {}", fetch("web", address)));

    hosts.run("n1", &server(&format!("--name outside --network own {}", service("lost"))));
    hosts.wait_for("n1", &status_has("of outside has no effect"));
    let twice = format!("--name twice --network app --network tartan {}", service("double"));
    hosts.run("n1", &server(&twice));
    hosts.wait_for("n1", &status_has("choose one with the label"));
    let proxy = "--name proxy --network own --network tartan -l tartan.dev/keep-client-address=true";
    hosts.run("n1", &server(&format!("{proxy} -l tartan.dev/service=edge -l tartan.dev/ports=8080:80")));
    hosts.wait_for("n1", &status_has("proxy on n1 to external clients may be lost"));
    hosts.run(
        "n1",
        &server(
            "--name typo --network tartan -l tartan.dev/servce=typed -l tartan.dev/keep-client-adress=true",
        ),
    );
    for label in ["servce", "keep-client-adress"] {
        hosts.wait_for("n1", &status_has(&format!("tartan.dev/{label} of default/typo is unknown")));
    }
    hosts.run("n1", "docker rm -f outside twice proxy typo");
    hosts.run("n1", &server(&format!("{twice} -l tartan.dev/service-network=tartan")));
    hosts.wait_for("n1", &fetch("web", "double"));
    hosts.wait_for("n1", &format!("! {}", status_has("ServiceNotServed")));
}

#[test]
fn members_of_podman_pods_are_replicas() {
    let Some(mut hosts) = Hosts::prepare(Release::Trixie, Engine::Podman) else { return };
    hosts.run("n1", "ln -s podman /usr/local/bin/docker; tartan init");
    hosts.run(
        "n1",
        "podman pod create --network tartan --infra-image busybox --infra-command 'sleep 1000' group",
    );
    hosts.run("n1", &server(&format!("--name member --pod group {}", service("shop"))));
    hosts.run("n1", &server("--name client --network tartan"));
    hosts.wait_for("n1", &fetch("client", "shop"));
    hosts.run("n1", "podman rm -f member");
    hosts.wait_for("n1", "! tartan services | grep shop");

    hosts.run("n1", "systemctl stop podman.socket; rm -f /run/podman/podman.sock");
    hosts.run("n1", &server(&format!("--network tartan {}", service("lost"))));
    hosts.wait_for("n1", &status_has("enable --now podman.socket"));
    hosts.run("n1", "mkdir -p /run/systemd/system /broken; ln -s /bin/false /broken/systemctl");
    hosts.run("n1", "if PATH=/broken:$PATH tartan init 2>error; then exit 1; fi; grep podman.socket error");
    hosts.run("n1", "tartan init; test -S /run/podman/podman.sock");
}
