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
use tartan_objects::object::ObjectKind;

use crate::client::kubectl::AgentPod;
use crate::client::ssh::SshHost;
use crate::output::waiting::waiting_for;

/// Maximum time to wait for the agent's answer.
const TIMEOUT: Duration = Duration::from_secs(30);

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
            Answer::Ok(value) => self.read(value),
            // An agent has no error code for a request that its release does not know, only serde's message.
            Answer::Error(failure) if failure.message.contains("unknown variant") => {
                let message = format!(
                    "the agent {} does not support this request; upgrade it ({})",
                    self.place(),
                    failure.message
                );
                Err(Failure { message, ..failure }.into())
            }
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

    /// Waits until all nodes have applied the store's contents to their kernels.
    ///
    /// # Errors
    /// Fails like [`Agent::ask`], and also if a node does not confirm.
    pub(crate) fn wait_for_all(&self) -> Result<()> {
        // An agent of the previous release lists the nodes that are down, instead of failing.
        let down: Vec<String> = waiting_for("all nodes to apply the change", || self.ask(&Request::Confirm))?;
        if down.is_empty() {
            return Ok(());
        }
        let message =
            format!("the change is stored, but these nodes did not confirm it: {}", down.join(", "));
        Err(Failure { code: FailureCode::NotSettled, message }.into())
    }

    /// Asks the agent for the verdict on a connection, with the reasons.
    ///
    /// # Errors
    /// Fails like [`Agent::ask`].
    pub(crate) fn explain(&self, asked: &Explain) -> Result<Explanation> {
        self.ask(&Request::Explain(asked.clone()))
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
        self.ask(&Request::AllEndpoints)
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

/// Returns true if an agent has refused to list a kind that was added after its release.
pub(crate) fn is_unknown_kind(error: &anyhow::Error, kind: ObjectKind) -> bool {
    let Some(Failure { message, .. }) = error.downcast_ref() else { return false };
    message.contains("is not an object kind") && message.contains(kind.name())
}
