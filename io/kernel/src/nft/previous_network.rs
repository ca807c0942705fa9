//! Finds the nftables and `iptables-nft` rules that flannel, Calico, their CNI plugins and kube-proxy have left.

use std::collections::BTreeSet;

use tartan_dataplane::{Verdict, is_leftover_chain};

use super::foreign::{FAMILIES, rule, text};
use super::socket::{Batch, Nftables};
use super::uapi::*;
use crate::KernelError;
use crate::wire::{self, Attributes};

/// The tables that flannel and Calico create in their nftables modes.
const TABLES: [&str; 4] = ["flannel-ipv4", "flannel-ipv6", "calico", "calico-arp"];
/// The comments on their rules in iptables' built-in chains.
const COMMENTS: [&str; 2] = ["flanneld ", "cali:"];
/// The chain in which the plugin `portmap` has one rule for each pod with host ports.
const HOST_PORTS: &str = "CNI-HOSTPORT-DNAT";

/// A transaction that deletes rules, and a description of each deleted table, chain or rule.
#[derive(Debug, Default)]
pub(crate) struct RuleRemoval {
    pub(crate) batch: Batch,
    pub(crate) descriptions: Vec<String>,
}

struct Rule {
    chain: String,
    handle: Vec<u8>,
    target: Option<String>,
    has_known_comment: bool,
}

/// Plans the removal of the rules. `networks` has the names of the previous CNI configurations, by which the reference plugins
/// mark their rules.
pub(crate) fn plan(nft: &mut Nftables, networks: &[&str]) -> Result<RuleRemoval, KernelError> {
    let of_plugins = networks.iter().map(|network| format!("name: \"{network}\" id: "));
    let comments: Vec<String> = COMMENTS.map(String::from).into_iter().chain(of_plugins).collect();
    plan_for(nft, &TABLES, &comments, leftover_chains)
}

/// Plans the removal of kube-proxy's rules. The kubelet's chains have the same prefix, and stay.
pub(crate) fn plan_for_kube_proxy(nft: &mut Nftables) -> Result<RuleRemoval, KernelError> {
    plan_for(nft, &["kube-proxy"], &[], |chains, _| {
        let prefixes = [
            "SERVICES",
            "EXTERNAL-SERVICES",
            "NODEPORTS",
            "POSTROUTING",
            "MARK-",
            "FORWARD",
            "PROXY-",
            "SVC-",
            "SVL-",
            "SEP-",
            "EXT-",
            "FW-",
            "XLB-",
        ];
        let is_its = |chain: &&str| {
            chain.strip_prefix("KUBE-").is_some_and(|rest| prefixes.iter().any(|it| rest.starts_with(it)))
        };
        chains.iter().map(String::as_str).filter(is_its).collect()
    })
}

fn plan_for(
    nft: &mut Nftables,
    tables: &[&str],
    comments: &[String],
    select: for<'a> fn(&'a [String], &[Rule]) -> BTreeSet<&'a str>,
) -> Result<RuleRemoval, KernelError> {
    let mut removal = RuleRemoval::default();
    for (nfproto, family) in FAMILIES.into_iter().chain([(NFPROTO_ARP, "arp")]) {
        let all = Attributes::default();
        for table in
            nft.dump_nfproto(NFT_MSG_GETTABLE, nfproto, &all, usize::MAX, |it| text(it, NFTA_TABLE_NAME))?
        {
            let named = Attributes::default().text(NFTA_TABLE_NAME, &table);
            if tables.contains(&table.as_str()) {
                removal.batch.push_nfproto(NFT_MSG_DELTABLE, nfproto, 0, named);
                removal.descriptions.push(format!("table {family} {table}"));
            } else if ["filter", "nat", "mangle", "raw"].contains(&table.as_str()) {
                let is_here = |body: &[u8]| text(body, NFTA_CHAIN_TABLE).as_ref() == Some(&table);
                let name = |body: &[u8]| text(body, NFTA_CHAIN_NAME).filter(|_| is_here(body));
                let chains = nft.dump_nfproto(NFT_MSG_GETCHAIN, nfproto, &named, usize::MAX, name)?;
                let parse = |body: &[u8]| read_rule(nfproto, body, comments).filter(|_| is_here(body));
                let rules = nft.dump_nfproto(NFT_MSG_GETRULE, nfproto, &named, usize::MAX, parse)?;
                removal.add((nfproto, family, &table), &select(&chains, &rules), &rules);
            }
        }
    }
    Ok(removal)
}

fn read_rule(nfproto: u8, body: &[u8], comments: &[String]) -> Option<Rule> {
    let (_, chain, parsed) = rule(nfproto, body)?;
    let target = match parsed.verdict {
        Some(Verdict::Jump(chain) | Verdict::Goto(chain)) => Some(chain),
        _ => None,
    };
    // Depending on its version, iptables stores a comment as a match or as user data.
    let has = |comment: &String| body.windows(comment.len()).any(|part| part == comment.as_bytes());
    let handle = wire::find(body, NFTA_RULE_HANDLE)?.to_vec();
    Some(Rule { chain, handle, target, has_known_comment: comments.iter().any(has) })
}

/// Returns the chains of the previous network. The common chains of `portmap` are among them unless another network uses them.
fn leftover_chains<'a>(chains: &'a [String], rules: &[Rule]) -> BTreeSet<&'a str> {
    let of_pods: BTreeSet<&String> =
        rules.iter().filter(|rule| rule.has_known_comment).filter_map(|rule| rule.target.as_ref()).collect();
    let has_other_ports = rules.iter().any(|rule| rule.chain == HOST_PORTS && !rule.has_known_comment);
    let is_leftover = |chain: &&String| match chain.strip_prefix("CNI-") {
        Some(rest) if rest.starts_with("HOSTPORT-") => !has_other_ports,
        Some(_) => of_pods.contains(chain),
        None => is_leftover_chain(chain),
    };
    chains.iter().filter(is_leftover).map(String::as_str).collect()
}

impl RuleRemoval {
    fn add(&mut self, (nfproto, family, table): (u8, &str, &str), chains: &BTreeSet<&str>, rules: &[Rule]) {
        let in_chain =
            |chain: &str| Attributes::default().text(NFTA_RULE_TABLE, table).text(NFTA_RULE_CHAIN, chain);
        for rule in rules.iter().filter(|rule| !chains.contains(rule.chain.as_str())) {
            if rule.has_known_comment || rule.target.as_deref().is_some_and(|target| chains.contains(target))
            {
                let attributes = in_chain(&rule.chain).bytes(NFTA_RULE_HANDLE, &rule.handle);
                self.batch.push_nfproto(NFT_MSG_DELRULE, nfproto, 0, attributes);
                self.descriptions.push(format!("rule in chain {} of table {family} {table}", rule.chain));
            }
        }
        // The chains jump to each other, so all are emptied before the first is deleted.
        for chain in chains {
            self.batch.push_nfproto(NFT_MSG_DELRULE, nfproto, 0, in_chain(chain));
        }
        for chain in chains {
            let attributes = Attributes::default().text(NFTA_CHAIN_TABLE, table).text(NFTA_CHAIN_NAME, chain);
            self.batch.push_nfproto(NFT_MSG_DELCHAIN, nfproto, 0, attributes);
            self.descriptions.push(format!("chain {chain} of table {family} {table}"));
        }
    }
}
