//! Chooses the members of one Service outside Kubernetes, and explains why others are left out.

use tartan_api::docker::DRIVER;
use tartan_model::{KEEP_CLIENT_LABEL, SERVICE_NETWORK_LABEL, SERVICE_PORTS_LABEL};
use tartan_services::{Service, labels};

use super::members::Member;

/// The members of a Service, which are all in one network.
pub(super) struct Selection<'a> {
    pub(super) members: Vec<&'a Member<'a>>,
    pub(super) problems: Vec<String>,
}

impl<'a> Selection<'a> {
    /// Selects among the candidates, of which the first takes precedence. `is_declared` is true if labels define the Service.
    pub(super) fn new(
        service: &mut Service,
        is_declared: bool,
        candidates: &[&'a Member<'a>],
    ) -> Selection<'a> {
        let is_selected = |member: &&Member<'_>| {
            member.pod.namespace.as_str() == service.namespace()
                && service.spec.selector.iter().all(|(key, value)| member.own_label(key) == Some(value))
        };
        let members = candidates.iter().copied().filter(is_selected).collect();
        let mut selection = Selection { members, problems: Vec::new() };
        if is_declared {
            selection.keep_same_labels(service);
        }
        selection.keep_chosen_networks(service);
        selection.keep_one_network(is_declared);
        if let Some(first) = selection.members.first() {
            selection.problems.extend(confine_internal(service, first));
        }
        if service.spec.is_externally_local()
            && let Some(member) = selection.members.iter().find(|member| member.has_foreign_network)
        {
            selection.problems.push(format!(
                "replies of {member} to external clients may be lost, because it is also in a network that is not \
                 Tartan's; replace that network: tartan network create NAME"
            ));
        }
        selection
    }

    fn keep_same_labels(&mut self, service: &Service) {
        let declared =
            |member: &Member<'_>| labels::declared(service.name.clone(), member.declaration.as_ref()?).ok();
        let Some((first, wanted)) = self.members.iter().find_map(|it| Some((*it, declared(it)?))) else {
            return;
        };
        self.members.retain(|other| {
            let found = declared(other).filter(|it| (&it.spec.ports, &it.annotations) == (&wanted.spec.ports, &wanted.annotations));
            match &found {
                None => self.problems.push(format!(
                    "{other} gets no connections, because its label {SERVICE_PORTS_LABEL} differs from that of {first}"
                )),
                Some(found) if found.spec.is_externally_local() != wanted.spec.is_externally_local() => self.problems.push(
                    format!("the label {KEEP_CLIENT_LABEL} of {other} has no effect, because it differs from that of {first}"),
                ),
                Some(_) => {}
            }
            found.is_some()
        });
    }

    /// Drops the interfaces in other networks than the one that their container's label names.
    fn keep_chosen_networks(&mut self, service: &Service) {
        let is_elsewhere = |member: &mut &Member<'_>| {
            let declaration = member.declaration.as_ref().filter(|it| it.name == service.name.name.as_str());
            match declaration.and_then(|it| it.network.as_deref()) {
                Some(DRIVER) => member.network.as_str() != "default",
                Some(name) => member.network.as_str() != name,
                None => false,
            }
        };
        let elsewhere: Vec<&Member<'_>> = self.members.extract_if(.., is_elsewhere).collect();
        if let Some(other) = elsewhere.iter().find(|other| !self.has_container(other)) {
            self.problems.push(format!(
                "{other} gets no connections, because it is not in the network that its label {SERVICE_NETWORK_LABEL} names"
            ));
        }
    }

    /// Keeps the network of the first member, because nothing is forwarded between networks.
    fn keep_one_network(&mut self, is_declared: bool) {
        let Some(first) = self.members.first().copied() else { return };
        let network = first.network;
        let is_elsewhere =
            |member: &mut &Member<'_>| member.network != network || member.is_internal != first.is_internal;
        let elsewhere: Vec<&Member<'_>> = self.members.extract_if(.., is_elsewhere).collect();
        if let Some(other) = elsewhere.iter().find(|other| !self.has_container(other)) {
            self.problems.push(format!(
                "{other} gets no connections, because it is not in the network {network} like {first}"
            ));
        } else if let Some(other) = elsewhere.iter().find(|other| is_declared && !other.is_internal) {
            self.problems.push(format!(
                "it exists only in the network {network}, although {other} is also in {}; choose one with the label \
                 {SERVICE_NETWORK_LABEL}",
                other.network
            ));
        }
    }

    fn has_container(&self, other: &Member<'_>) -> bool {
        self.members.iter().any(|member| member.is_same_container(other))
    }
}

/// Removes the node ports and external addresses of a Service in an internal network. Returns a warning if it had any.
pub(super) fn confine_internal(service: &mut Service, first: &Member<'_>) -> Option<String> {
    let spec = &mut service.spec;
    let is_published =
        matches!(spec.kind.as_deref(), Some("NodePort" | "LoadBalancer")) || !spec.external_ips.is_empty();
    if !first.is_internal || !is_published && spec.ports.iter().all(|it| it.node_port == 0) {
        return None;
    }
    service.ingress.clear();
    spec.external_ips.clear();
    spec.kind = None;
    for port in &mut spec.ports {
        port.node_port = 0;
    }
    Some(format!("its ports are not published, because {first} is in an internal network"))
}
