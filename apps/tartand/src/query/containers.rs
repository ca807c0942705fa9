//! What those want to know who deal with Docker and podman, and what a person should know of that.

use std::net::IpAddr;

use tartan_api::rpc::{Failure, FailureCode};
use tartan_decide::{Phase, Refused, query};
use tartan_model::{AttachmentKey, Cidr, Endpoint, HostPort, PodName, Port, Runtime};

use crate::cluster::names;
use crate::query::{Report, View};
use crate::reply::failure;

/// How many containers are named that stayed down.
const MAX_DOWN: usize = 20;

/// An interface of a container whose runtime asks without CNI.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RuntimeInterface {
    /// The runtime's name for it.
    pub(crate) key: AttachmentKey,
    /// The container's pod.
    pub(crate) pod: PodName,
    /// Whether the runtime has not told its labels yet.
    pub(crate) awaits_labels: bool,
    /// Whether it is not known where Docker has moved it.
    pub(crate) is_outside: bool,
}

impl View<'_> {
    /// The interfaces that a runtime has been given, and has not deleted.
    pub(crate) fn interfaces_of(&self, runtime: Runtime) -> Vec<RuntimeInterface> {
        let interface = |endpoint: &Endpoint| {
            let container = endpoint.container.as_ref().filter(|container| container.runtime == runtime)?;
            Some(RuntimeInterface {
                key: endpoint.key.clone(),
                pod: endpoint.pod.clone(),
                awaits_labels: container.awaits_labels,
                is_outside: endpoint.is_outside(),
            })
        };
        self.wanted_endpoints().filter_map(interface).collect()
    }

    /// The ranges that Docker's network `tartan` should have; none as long as they are not known.
    pub(crate) fn docker_subnets(&self) -> Vec<Cidr> {
        query::docker_subnets(self.state.world())
    }

    /// Whether a Docker network may have this range.
    pub(crate) fn check_subnet(&self, subnet: &Cidr) -> Result<(), Failure> {
        let code = |refused: &Refused| match refused {
            Refused::NotInSync => FailureCode::TryAgain,
            _ => FailureCode::Invalid,
        };
        let found = query::subnet_network(self.state.world(), subnet);
        found.map(|_| ()).map_err(|refused| failure(code(&refused), refused.to_string()))
    }

    /// The first port of the node, from this one to the last, that leads to no pod.
    pub(crate) fn free_host_port(&self, first: &HostPort, last: Port) -> Option<HostPort> {
        self.state.world().workloads.free_host_port(first, last)
    }

    /// The addresses at which a client reaches the containers that have a name, on all nodes.
    pub(crate) fn addresses_named(&self, name: &str, client: Option<IpAddr>) -> Option<Vec<IpAddr>> {
        query::addresses_named(self.state.world(), name, client)
    }

    fn wanted_endpoints(&self) -> impl Iterator<Item = &Endpoint> {
        let wanted =
            self.state.world().workloads.endpoints().filter(|attached| attached.phase == Phase::InService);
        wanted.map(|attached| &attached.endpoint)
    }

    /// What a person should know of Docker, podman and the names of their containers.
    pub(super) fn container_warnings(&self) -> Vec<Report> {
        let runtimes = self.pods.runtimes();
        let docker = &runtimes.docker;
        let unreachable = docker.failure.as_ref().map(|text| Report::new("DockerUnreachable", text));
        let network = docker.network.as_ref().map(|text| Report::new("DockerNetworkDiffers", text));
        let reports = unreachable.into_iter().chain(network).chain(stayed_down(&docker.stayed_down));
        reports.chain(self.unknown_labels().into_iter().flatten()).chain(self.unserved_names()).collect()
    }

    /// Containers that policies shut, as podman or Docker cannot be asked for their labels.
    fn unknown_labels(&self) -> [Option<Report>; 2] {
        let runtimes = self.pods.runtimes();
        let shut = |runtime: Runtime| {
            let is_its = |endpoint: &&Endpoint| {
                endpoint.container.as_ref().map(|it| it.runtime) == Some(runtime)
                    && query::awaits_labels(self.state.world(), endpoint)
            };
            self.wanted_endpoints().filter(is_its).map(|endpoint| &endpoint.pod).collect::<Vec<_>>()
        };
        let report = |message: String, count: usize| {
            (count > 0).then_some(Report::new("ContainerLabelsUnknown", message).counting(count))
        };
        let of_podman = shut(Runtime::Podman).len();
        let podman = runtimes.podman.clone().and_then(|text| report(text, of_podman));
        let of_docker = shut(Runtime::Docker);
        let docker = runtimes.docker.failure.as_ref().and_then(|_| {
            let (count, pods) = (of_docker.len(), names(of_docker.into_iter()));
            report(
                format!("cannot ask Docker for the labels of {pods}, which policy cuts off until then"),
                count,
            )
        });
        [podman, docker]
    }

    /// Why containers do not find each other by name.
    fn unserved_names(&self) -> Option<Report> {
        let has_containers = self.wanted_endpoints().any(|endpoint| endpoint.container.is_some());
        let is_old = query::lacks_name_servers(self.state.world()) && has_containers;
        let old_kernel = is_old.then_some("this kernel is older than Linux 5.18");
        let reason = old_kernel.or(self.names.failure())?;
        Some(Report::new("NamesNotServed", format!("containers do not find each other by name: {reason}")))
    }
}

fn stayed_down(containers: &[String]) -> Option<Report> {
    let named = containers.get(..MAX_DOWN).unwrap_or(containers);
    let more = match containers.len() - named.len() {
        0 => String::new(),
        more => format!(" (and {more} more: docker ps -a)"),
    };
    let message = format!(
        "Docker could not start {}{more}, as happens while this agent is away; \
        this starts them or says why not: docker start {}",
        named.join(", "),
        named.join(" ")
    );
    let count = containers.len();
    (count > 0).then_some(Report::new("ContainersStayedDown", message).counting(count))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn containers_that_stayed_down_are_named_with_the_command_that_helps() {
        let message = |count: usize| {
            let names: Vec<String> = (0..count).map(|number| format!("c{number}")).collect();
            stayed_down(&names).map(|report| report.message)
        };
        assert_eq!(message(0), None);
        assert_eq!(
            message(2).as_deref(),
            Some(
                "Docker could not start c0, c1, as happens while this agent is away; \
                this starts them or says why not: docker start c0 c1"
            )
        );
        assert!(message(25).unwrap().contains("c19 (and 5 more: docker ps -a), as"));
    }
}
