//! Asking the agent and reading its answer.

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

/// How long an answer may take.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Files of applications have Services, and only policies that name one need it. Agents of earlier releases know neither.
pub(crate) const SERVICE: ObjectKind = ObjectKind::Policy(PolicyObjectKind::Service);

/// The agent that is asked.
#[derive(Debug, Clone)]
pub(crate) enum Agent {
    /// The one of this machine, or of a lab's node, at this socket.
    Socket(PathBuf),
    /// The one of a node in Kubernetes.
    Pod(AgentPod),
    /// The one of another machine.
    Ssh(SshHost),
}

impl Agent {
    /// The answer to a request.
    ///
    /// # Errors
    /// [`tartan_rpc::RpcError`] when there is none, [`tartan_api::rpc::Failure`] when it is a refusal.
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

    /// Waits until all running nodes have in their kernels what is in the store, and warns of the nodes that are down.
    ///
    /// # Errors
    /// As [`Agent::ask`], and when a node that still answers does not confirm.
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

    /// Asks what becomes of a connection.
    ///
    /// # Errors
    /// As [`Agent::ask`], and when the agent does not know a part of the question.
    pub(crate) fn explain(&self, asked: &Explain) -> Result<Explanation> {
        let answer: Value = self.ask(&Request::Explain(asked.clone()))?;
        // Agents of release 0.1.0 pass over these parts, and answer without this key.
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

    /// The paths to a prefix and to its parts. Of a single address, those to all prefixes that it is in.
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
    /// As [`Agent::ask`].
    pub(crate) fn all_endpoints(&self) -> Result<Vec<ClusterEndpointRow>> {
        self.ask_if_known(&Request::AllEndpoints, "cannot list the pods of other nodes")
    }

    /// Asks what agents of earlier releases do not know. `lack` completes the message for that case.
    ///
    /// # Errors
    /// As [`Agent::ask`].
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

    /// Asks a question about objects. An agent of an earlier release cannot read a request with a Service: it gets the others.
    ///
    /// # Errors
    /// As [`Agent::ask`].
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

    /// The answer to a request, also if it is a refusal.
    ///
    /// # Errors
    /// When there is none.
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
