//! `tartan services` and `tartan remove-kube-proxy-rules`.

use std::process::ExitCode;

use anyhow::Result;
use tartan_api::rpc::Request;
use tartan_api::services::{RemovedRules, ServiceRow};
use tartan_model::Name;

use super::inspect::findings;
use crate::client::agent::Agent;
use crate::client::fleet::agent;
use crate::client::target::Shared;
use crate::output::table;

pub(super) fn list(shared: &Shared, namespace: Option<&Name>) -> Result<()> {
    let mut rows: Vec<ServiceRow> = agent(shared)?.ask(&Request::Services)?;
    rows.retain(|row| namespace.is_none_or(|namespace| row.namespace == namespace.as_str()));
    shared.show(&rows, || table::render(&rows))
}

pub(super) fn remove_kube_proxy_rules(shared: &Shared) -> Result<ExitCode> {
    findings(shared, |agent: &Agent| {
        Ok((vec![agent.ask::<RemovedRules>(&Request::RemoveKubeProxyRules)?], true))
    })
}
