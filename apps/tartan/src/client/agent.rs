//! Sends requests to one agent and parses its answers.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tartan_api::explain::{Explain, Explanation};
use tartan_api::rpc::{Answer, Failure, FailureCode, Request};
use tartan_api::verb::{BgpRouteRow, ClusterEndpointRow};
use tartan_model::Cidr;
use tartan_objects::object::{Object, ObjectKind, PolicyObjectKind};

use crate::client::kubectl::AgentPod;
use crate::client::older_agent;
use crate::client::ssh::SshHost;
use crate::output::waiting::waiting_for;

/// Maximum time to wait for the agent's answer.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The object kind Service, which needs special handling. Application manifests contain Services, but only policies that refer
/// to a Service need them. Older agents support neither Services nor such policies.
pub(crate) const SERVICE: ObjectKind = ObjectKind::Policy(PolicyObjectKind::Service);

/// An agent, and the transport that reaches it.
#[derive(Debug, Clone)]
pub(crate) enum Agent {
    /// The agent of this machine or of a lab node, reached through this Unix socket.
    Socket(PathBuf),
    /// The agent of a Kubernetes node, reached through `kubectl exec`.
    Pod(AgentPod),
    /// The agent of another machine, reached through `ssh`.
    Ssh(SshHost),
}

impl Agent {
    /// Sends a request and returns the parsed answer.
    ///
    /// # Errors
    /// Returns [`tartan_rpc::RpcError`] if the agent does not answer, and [`tartan_api::rpc::Failure`] if it rejects the
    /// request.
    pub(crate) fn ask<T: DeserializeOwned>(&self, request: &Request) -> Result<T> {
        match self.answer(request)? {
            Answer::Ok(value) => self.read(older_agent::completed(request, value)),
            Answer::Error(failure) => Err(failure.into()),
        }
    }

    fn read<T: DeserializeOwned>(&self, value: Value) -> Result<T> {
        serde_json::from_value(value).with_context(|| {
            let place = self.place();
            format!("the agent {place} gave an unexpected answer; check that it runs the same release as this program")
        })
    }

    fn place(&self) -> String {
        match self {
            Agent::Socket(socket) => format!("at {}", socket.display()),
            Agent::Pod(pod) => format!("of node {}", pod.node),
            Agent::Ssh(host) => format!("of {host}"),
        }
    }

    /// Waits until all running nodes have applied the store's contents to their kernels. Prints a warning for each node that is
    /// down.
    ///
    /// # Errors
    /// Fails like [`Agent::ask`], and also if a reachable node does not confirm.
    pub(crate) fn wait_for_all(&self) -> Result<()> {
        let down: Vec<String> =
            waiting_for("all live nodes to apply the change", || match self.ask(&Request::Confirm) {
                // Older agents do not list unconfirmed nodes.
                Err(error) if older_agent::is_unknown_request(&error) => {
                    self.ask(&Request::Wait).map(|()| Vec::new())
                }
                answer => answer,
            })?;
        for node in down {
            crate::output::say(format_args!(
                "warning: node {node} did not confirm: neither its agent nor its kernel answers this node; if that machine is running, it uses the previous rules until its agent reaches the cluster"
            ));
        }
        Ok(())
    }

    /// Asks the agent for the verdict on a connection, with the reasons.
    ///
    /// # Errors
    /// Fails like [`Agent::ask`], and also if the agent is too old for a source port, ICMP type or HTTP request in the query.
    pub(crate) fn explain(&self, asked: &Explain) -> Result<Explanation> {
        let answer: Value = self.ask(&Request::Explain(asked.clone()))?;
        // Agents of release 0.1.0 silently ignore these fields. Their answers can be recognized by the missing key `calls`.
        let has_new_parts = asked.source_port.is_some() || asked.icmp.is_some() || asked.http.is_some();
        if has_new_parts && answer.get("calls").is_none() {
            let message = format!(
                "the agent {} runs an older release that ignores source ports, ICMP types and HTTP requests in \
                 this command: upgrade it, or omit them",
                self.place()
            );
            return Err(Failure { code: FailureCode::Invalid, message }.into());
        }
        self.read(answer)
    }

    /// Returns the BGP routes to a prefix and its subnets. For a single address, returns the routes to all prefixes that
    /// contain it.
    pub(crate) fn bgp_routes(&self, range: Option<Cidr>) -> Result<Vec<BgpRouteRow>> {
        let Some(address) = range.filter(|range| range.length() == range.family().bits()) else {
            return self.ask(&Request::BgpRoutes { range });
        };
        let mut routes: Vec<BgpRouteRow> = self.ask(&Request::BgpRoutes { range: None })?;
        routes.retain(|route| route.prefix.covers(&address));
        Ok(routes)
    }

    /// Returns the pods' interfaces on all nodes.
    ///
    /// # Errors
    /// Fails like [`Agent::ask`].
    pub(crate) fn all_endpoints(&self) -> Result<Vec<ClusterEndpointRow>> {
        self.ask_if_known(&Request::AllEndpoints, "cannot list the pods of other nodes")
    }

    /// Sends a request that older agents do not support. For such an agent, `lack` completes the error message "… runs an older
    /// release, which …".
    ///
    /// # Errors
    /// Fails like [`Agent::ask`].
    pub(crate) fn ask_if_known<T: DeserializeOwned>(&self, request: &Request, lack: &str) -> Result<T> {
        self.ask(request).map_err(|error| match older_agent::is_unknown_request(&error) {
            true => {
                let message =
                    format!("the agent {} runs an older release, which {lack}; upgrade it", self.place());
                Failure { code: FailureCode::Invalid, message }.into()
            }
            false => error,
        })
    }

    /// Sends a request that contains objects. If an older agent cannot parse it because of a Service, sends it again without
    /// the Services.
    ///
    /// # Errors
    /// Fails like [`Agent::ask`].
    pub(crate) fn ask_about<T: DeserializeOwned>(
        &self,
        objects: Vec<Object>,
        request: impl Fn(Vec<Object>) -> Request,
    ) -> Result<T> {
        if objects.iter().all(|object| object.kind() != SERVICE) {
            return self.ask(&request(objects));
        }
        let others = objects.iter().filter(|object| object.kind() != SERVICE).cloned().collect();
        match self.ask(&request(objects)) {
            Err(error) if older_agent::has_unknown_object(&error) => self.ask(&request(others)),
            answer => answer,
        }
    }

    /// Sends a request and returns the raw answer, which may be an error answer.
    ///
    /// # Errors
    /// Fails if the agent does not answer.
    pub(crate) fn answer(&self, request: &Request) -> Result<Answer> {
        match self {
            Agent::Socket(socket) => Ok(tartan_rpc::call(socket, request, None, TIMEOUT)?),
            Agent::Pod(pod) => pod.call(request),
            Agent::Ssh(host) => host.call(request),
        }
    }
}

/// Returns true if an agent has answered that something does not exist.
pub(crate) fn is_not_found(error: &anyhow::Error) -> bool {
    error.chain().any(|cause| {
        cause.downcast_ref::<Failure>().is_some_and(|failure| failure.code == FailureCode::NotFound)
    })
}
