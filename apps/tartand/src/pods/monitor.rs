//! The conditions of pods without an interface, and the warnings about Docker and podman.

use std::collections::BTreeSet;

use tartan_decide::{World, query};
use tartan_model::{Code, Names, PodName, Runtime, Severity};

use crate::monitor::{Conditions, Context, Monitored, Report, pod_names};
use crate::pods::Pods;

/// Maximum number of stopped containers, and of unknown labels, that warnings name.
const MAX_NAMED: usize = 20;

impl Monitored for Pods {
    fn conditions(&self, cx: &Context<'_>, out: &mut Conditions) {
        if !self.lost.is_empty() || out.includes(Severity::Warning) {
            out.extend(without_interface(cx.world, &self.lost));
        }
        if !out.includes(Severity::Warning) {
            return;
        }
        let (runtimes, docker) = (self.runtimes(), &self.runtimes().docker);
        out.add_each(Code::DockerUnreachable, &docker.failure);
        out.add_each(Code::DockerNetworkDiffers, &docker.network);
        out.add_each(Code::DockerNetworksNotIsolated, &docker.shared_subnets);
        out.add_each(Code::PublishedPortInUse, &runtimes.port_conflicts);
        out.add_each(
            Code::ServiceNotServed,
            docker.ignored_labels.iter().chain(&runtimes.podman_ignored_labels),
        );
        for (label, pods) in query::unknown_labels(cx.world).into_iter().take(MAX_NAMED) {
            let message = format!(
                "the label {} of {} is unknown, and has no effect; check its spelling",
                label.escape_debug(),
                pod_names(pods.into_iter())
            );
            out.add(Code::ServiceNotServed, message);
        }
        for query::SharedName { name, projects } in query::shared_names(cx.world, &docker.projects) {
            let message = format!(
                "the Compose projects {} share the name {name}, so a client may reach the wrong one; use {name}.PROJECT, or a \
                 network for each project",
                Names::of(&projects),
            );
            out.add(Code::ContainerNameShared, message);
        }
        let bypassing = query::bypassing_containers(cx.world);
        let message = format!(
            "egress gateways and policies do not apply to the traffic of {} in networks that are not Tartan's, which may have \
             the default route; replace those networks: tartan network create NAME",
            pod_names(bypassing.iter().copied())
        );
        out.push(Report::new(Code::PolicyBypassed, message).counting(bypassing.len()));
        out.extend(stayed_down(&docker.failed_to_start));
        if let Some(message) = &runtimes.podman {
            let count = awaiting_labels(cx.world, Runtime::Podman).len();
            out.push(Report::new(Code::ContainerLabelsUnknown, message).counting(count));
        }
        if docker.failure.is_some() {
            let pods = awaiting_labels(cx.world, Runtime::Docker);
            let (count, pods) = (pods.len(), pod_names(pods.into_iter()));
            let message =
                format!("cannot get the labels of {pods} from Docker; policy blocks their traffic meanwhile");
            out.push(Report::new(Code::ContainerLabelsUnknown, message).counting(count));
        }
        if let Some(remedy) = docker.dns_remedy.as_ref().filter(|_| cx.has_peers()) {
            let message = format!(
                "Docker does not use Tartan's name server, so its containers cannot resolve the names of containers on \
                 other hosts; {remedy}"
            );
            out.add(Code::DockerDnsNotSet, message);
        }
    }
}

/// Reports the Kubernetes pods that run without an interface. The `lost` pods had one until their records were lost.
fn without_interface(world: &World, lost: &BTreeSet<PodName>) -> [Report; 2] {
    let report = |pods: Vec<&PodName>, cause: &str| {
        let message = format!(
            "pods run without Tartan's network, because {cause}: {}; replace them: kubectl delete pod --namespace NAMESPACE POD",
            pod_names(pods.iter().copied())
        );
        Report::new(Code::PodWithoutInterface, message).counting(pods.len())
    };
    let (lost, others) = query::pods_without_interface(world).partition(|pod| lost.contains(pod));
    [
        report(lost, "the node has lost its state directory, with their records").at(Severity::Unhealthy),
        report(others, "it was removed while they ran or was installed after they started"),
    ]
}

/// Returns the containers whose traffic policy blocks until their runtime reports their labels.
fn awaiting_labels(world: &World, runtime: Runtime) -> Vec<&PodName> {
    let endpoints = world
        .workloads
        .in_service()
        .filter(|it| it.container.as_ref().is_some_and(|it| it.runtime == runtime));
    endpoints.filter(|endpoint| query::awaits_labels(world, endpoint)).map(|endpoint| &endpoint.pod).collect()
}

fn stayed_down(containers: &[String]) -> Option<Report> {
    let named = containers.get(..MAX_NAMED).unwrap_or(containers);
    let more = match containers.len() - named.len() {
        0 => String::new(),
        more => format!(" (and {more} more: docker ps -a)"),
    };
    let message = format!(
        "Docker could not start {}{more}; to start them or see the error: \
         docker start {}",
        named.join(", "),
        named.join(" ")
    );
    let count = containers.len();
    (count > 0).then_some(Report::new(Code::ContainersStayedDown, message).counting(count))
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
            Some("Docker could not start c0, c1; to start them or see the error: docker start c0 c1")
        );
        assert!(message(25).unwrap().contains("c19 (and 5 more: docker ps -a); to"));
    }
}
