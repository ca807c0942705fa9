//! `tartan policy test`: compares connections' verdicts with the expected ones.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Result;
use tartan_api::explain::{Explain, Party, RuleName, Verdict};
use tartan_objects::object::Object;
use tartan_policy::analysis::OfflineCluster;

use super::{expected, incomplete, site};
use crate::args::Offline;
use crate::client::agent::Agent;
use crate::client::fleet::agent;
use crate::client::target::Shared;
use crate::commands::explain::is_unknown_pod;
use crate::commands::inspect::exit_code;
use crate::input::files::{self, BadInput};
use crate::output::{say, table};

/// Runs the test cases in the `expected` files, and lists those whose verdict differs.
///
/// # Errors
/// Fails if a file is invalid, if the agent does not answer, if a test case names an unknown source or destination, or if no
/// verdict differs but one is unknown.
pub(crate) fn run(shared: &Shared, expected: &[PathBuf], objects: &Offline) -> Result<ExitCode> {
    let cases = expected.iter().map(|file| expected::read(file)).collect::<Result<Vec<_>, BadInput>>()?;
    let evaluator = if objects.files.is_empty() {
        Evaluator::Agent(agent(shared)?)
    } else {
        let manifest = files::read_offline(&objects.files)?;
        let selects_nodes = |object: &Object| matches!(object, Object::Policy(policy) if policy.cluster_policy().is_some_and(|spec| spec.selects_nodes()));
        let site = Box::new(site(&manifest)?);
        let lacks_nodes = manifest.objects.iter().any(selects_nodes) && !site.knows_node_addresses();
        Evaluator::Files { site, lacks_nodes }
    };
    let (mut differences, mut unknown) = (Vec::new(), 0);
    for case in cases.into_iter().flatten() {
        let case = case.by_name_if(|party| evaluator.lacks(party));
        match evaluator.doubt(&case.asked) {
            Some(doubt) => {
                say(format_args!("unknown: {}: {doubt}", case.place));
                unknown += 1;
            }
            None => differences.extend(case.compare(|asked| evaluator.ask(asked))?),
        }
    }
    if differences.is_empty() && unknown > 0 {
        return Err(incomplete(format!(
            "the test is incomplete, because the files do not decide {unknown} of its cases"
        )));
    }
    shared.show(&differences, || table::render(&differences))?;
    Ok(exit_code(differences.is_empty()))
}

/// Evaluates connections against policies, either through a running agent or offline from files.
enum Evaluator {
    Agent(Agent),
    Files {
        site: Box<OfflineCluster>,
        /// True if a policy has the peer `nodes`, and the files lack the addresses of some nodes.
        lacks_nodes: bool,
    },
}

impl Evaluator {
    fn lacks(&self, pod: &Party) -> bool {
        match self {
            Evaluator::Agent(agent) => is_unknown_pod(agent, pod),
            Evaluator::Files { site, .. } => !site.has(pod),
        }
    }

    /// Returns the reason why the verdict is unknown, if it is.
    fn doubt(&self, asked: &Explain) -> Option<String> {
        let Evaluator::Files { site, lacks_nodes } = self else { return None };
        if *lacks_nodes && matches!(asked.destination, Party::Address(_)) {
            return Some(
                "a policy has the peer `nodes`, but the files do not give the addresses of all nodes; add the output of \
                 kubectl get nodes -o yaml"
                    .into(),
            );
        }
        site.doubt(asked)
    }

    fn ask(&self, asked: &Explain) -> Result<(Verdict, Option<RuleName>)> {
        match self {
            Evaluator::Agent(agent) => {
                let explained = agent.explain(asked)?;
                Ok((explained.verdict, explained.rule))
            }
            Evaluator::Files { site, .. } => {
                let explained = site.explain(asked).map_err(|error| BadInput::File(error.to_string()))?;
                let rule = explained.decisive.map(|step| site.rule_name(&step.policy, step.rule));
                Ok((explained.verdict, rule))
            }
        }
    }
}
