//! Finds out whether the flow cache may bypass other programs' nftables rules, and notices when the answer may have changed.

mod expressions;
mod extensions;
mod table;

use std::collections::{BTreeMap, BTreeSet};

use tartan_dataplane::cacheable::{self, PacketClass, Verdict};
use tartan_model::Family;

use super::socket::{self, Nftables, table_of};
use super::uapi::*;
use super::{elements, foreign};
use crate::KernelError;
use crate::fast_path::Obstacles;
use crate::rtnl::Message;
use crate::wire::{Attributes, find};
use expressions::Data;
use table::{Contents, Reader};

const NFPROTO_NETDEV: u8 = 5;
/// The priority of conntrack on the hook `prerouting`.
const CONNTRACK_PRIORITY: i32 = -200;

/// The state of the search for rules that must see every packet.
#[derive(Debug, Default)]
pub(crate) struct Inspection {
    /// Other programs' base chains. They are kept, because a node with many Services has tens of thousands of other chains.
    base_chains: Option<Vec<BaseChain>>,
    /// What has been read of each table, by its `NFPROTO_*` number and name, and has not changed since.
    tables: BTreeMap<(u8, String), Contents>,
    /// The last result, with the VXLAN ports that it is for.
    result: Option<(BTreeSet<u16>, Obstacles)>,
}

#[derive(Debug, Clone)]
struct BaseChain {
    family: (u8, &'static str),
    table: String,
    name: String,
    hook: u32,
    priority: i32,
    drops: bool,
}

impl Inspection {
    /// Returns true if rules have changed that the last result depends on.
    pub(crate) fn is_outdated(&self) -> bool {
        self.result.is_none()
    }

    /// Forgets what a notification has made invalid.
    pub(super) fn note(&mut self, message: &Message<'_>) {
        let (Some(kind), Some(body)) = (socket::kind_of(message), socket::body(message)) else { return };
        let Some(table) =
            table_of(body).filter(|table| kind != NFT_MSG_NEWGEN && !foreign::is_own_table(table))
        else {
            return;
        };
        let is_base_chain =
            matches!(kind, NFT_MSG_NEWCHAIN | NFT_MSG_DELCHAIN) && self.concerns_base_chain(table, body);
        if is_base_chain || matches!(kind, NFT_MSG_NEWTABLE | NFT_MSG_DELTABLE) {
            *self = Inspection::default();
        }
        let Some(contents) = self.tables.get_mut(&(message.byte(0), table.into())) else { return };
        // The name of a rule's chain is attribute 2, and so is that of a set.
        let name = Data(body).text(NFTA_RULE_CHAIN).unwrap_or_default();
        let has_changed = match kind {
            NFT_MSG_NEWRULE | NFT_MSG_DELRULE => contents.chains.remove(name).is_some(),
            NFT_MSG_NEWCHAIN if contents.is_renamed(body) => {
                *contents = Contents::default();
                true
            }
            NFT_MSG_NEWCHAIN | NFT_MSG_DELCHAIN => contents.remove_chain(body),
            NFT_MSG_NEWSET | NFT_MSG_DELSET => contents.sets.remove(name).is_some(),
            NFT_MSG_NEWSETELEM | NFT_MSG_DELSETELEM => {
                // The report of a deletion leaves out the element's limit.
                let is_volatile = contents.sets.get(name).is_some_and(|set| set.is_volatile);
                (is_volatile || has_notable_element(body)) && contents.sets.remove(name).is_some()
            }
            _ => false,
        };
        if has_changed {
            // The name of an anonymous set is used again, and its deletion is not reported.
            contents.sets.retain(|name, _| !name.starts_with("__"));
            self.result = None;
        }
    }

    fn concerns_base_chain(&self, table: &str, body: &[u8]) -> bool {
        let name = Data(body).text(NFTA_CHAIN_NAME);
        let mut known = self.base_chains.iter().flatten();
        find(body, NFTA_CHAIN_HOOK).is_some()
            || known.any(|chain| chain.table == table && Some(&*chain.name) == name)
    }

    /// Returns the obstacles for a node whose VXLAN devices use these ports.
    ///
    /// # Errors
    /// Fails if nftables cannot be read.
    pub(crate) fn run(&mut self, nft: &mut Nftables, ports: BTreeSet<u16>) -> Result<Obstacles, KernelError> {
        if let Some((_, obstacles)) = self.result.as_ref().filter(|(known, _)| *known == ports) {
            return Ok(obstacles.clone());
        }
        let base_chains = self.base_chains.clone().map_or_else(|| read_base_chains(nft), Ok)?;
        self.base_chains = Some(base_chains.clone());
        let mut obstacles = Obstacles::default();
        for chain in &base_chains {
            if obstacles.for_pods.is_none() && chain.sees_pods() {
                obstacles.for_pods =
                    self.search(nft, chain, PacketClass::of_pods(chain.follows_conntrack()))?;
            }
            if obstacles.for_tunnels.is_none() && chain.sees_tunnels() {
                obstacles.for_tunnels =
                    self.search(nft, chain, ports.iter().copied().map(PacketClass::of_tunnel))?;
            }
        }
        self.result = Some((ports, obstacles.clone()));
        Ok(obstacles)
    }

    fn search(
        &mut self,
        nft: &mut Nftables,
        base: &BaseChain,
        classes: impl Iterator<Item = PacketClass>,
    ) -> Result<Option<String>, KernelError> {
        let BaseChain { family: (family, family_name), table, .. } = base;
        let contents = self.tables.entry((*family, table.clone())).or_default();
        let mut reader = Reader { nft, family: *family, table, contents };
        for class in classes.filter(|class| base.sees(class.family)) {
            if let Some(found) = cacheable::find_obstacle(&mut reader, &base.name, base.drops, class)? {
                return Ok(Some(format!("chain {} of table {family_name} {table} has {found}", found.chain)));
            }
        }
        Ok(None)
    }
}

impl BaseChain {
    fn is_ip(&self) -> bool {
        !matches!(self.family.0, NFPROTO_NETDEV | NFPROTO_BRIDGE)
    }

    fn sees(&self, family: Family) -> bool {
        foreign::family(self.family.0).is_none_or(|own| own == family)
    }

    /// A bridged pod's routed packets pass the bridge's hooks `input` and `output`.
    fn sees_pods(&self) -> bool {
        !self.is_ip() || !matches!(self.hook, NF_INET_LOCAL_IN | NF_INET_LOCAL_OUT)
    }

    fn sees_tunnels(&self) -> bool {
        self.family.0 == NFPROTO_NETDEV || (self.is_ip() && self.hook != NF_INET_FORWARD)
    }

    fn follows_conntrack(&self) -> bool {
        let is_late = matches!(self.hook, NF_INET_FORWARD | NF_INET_POST_ROUTING);
        self.is_ip() && (is_late || (self.hook == NF_INET_PRE_ROUTING && self.priority > CONNTRACK_PRIORITY))
    }
}

fn read_base_chains(nft: &mut Nftables) -> Result<Vec<BaseChain>, KernelError> {
    let mut all = Vec::new();
    for family in foreign::FAMILIES.into_iter().chain([(NFPROTO_NETDEV, "netdev")]) {
        all.extend(nft.dump_nfproto(
            NFT_MSG_GETCHAIN,
            family.0,
            &Attributes::default(),
            usize::MAX,
            |body| {
                let (chain, hook) = (Data(body), Data(find(body, NFTA_CHAIN_HOOK)?));
                let table = table_of(body).filter(|table| !foreign::is_own_table(table))?;
                // NAT chains see only the first packet of a connection, which is never cached.
                (chain.text(NFTA_CHAIN_TYPE) != Some("nat")).then_some(BaseChain {
                    family,
                    table: table.into(),
                    name: chain.text(NFTA_CHAIN_NAME)?.into(),
                    hook: hook.number(NFTA_HOOK_HOOKNUM)?,
                    priority: hook.number(NFTA_HOOK_PRIORITY)?.cast_signed(),
                    drops: chain.number(NFTA_CHAIN_POLICY) == Some(NF_DROP.cast_unsigned()),
                })
            },
        )?);
    }
    Ok(all)
}

/// Returns true if a notification names an element that leads to a chain, or that has a limit.
fn has_notable_element(body: &[u8]) -> bool {
    let is_notable = |element: &[u8]| {
        table::is_volatile(element)
            || matches!(table::verdict_of(element), Some(Verdict::Jump(_) | Verdict::Goto(_)))
    };
    elements::parse_list(body).is_none_or(|(_, mut list)| list.any(is_notable))
}
