//! Attaches the flow cache's programs to one link, and removes them, without disturbing other programs' classifiers.

use tartan_bpf::{FlowCache, Guards, Hook, LinkRole, Slot};

use crate::tc::{self, Filter, Hooks};
use crate::{KernelError, Refused, Rtnl};

/// The cache runs after all other classifiers of an uplink, so that those still see every packet.
const LAST_PRIORITY: u16 = u16::MAX;
/// The handles of the cache's classifiers. The second one records that Tartan created the link's qdisc, which has no other place
/// for a mark.
const HANDLE: u32 = 0x7474;
const HANDLE_OF_CREATOR: u32 = 0x7475;

/// The result of attaching the cache to a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Attached {
    Yes,
    /// The link has a classifier that the cache would bypass, or a qdisc `ingress` that cannot be replaced.
    Occupied,
}

/// The hooks of one link.
pub(crate) struct LinkHooks<'a> {
    pub(crate) rtnl: &'a mut Rtnl,
    pub(crate) link: u32,
    /// The BPF guards, if this link needs them.
    pub(crate) guards: Option<&'a Guards>,
}

impl LinkHooks<'_> {
    /// Attaches both programs, unless they are there. Replaces the programs of previous agents.
    pub(crate) fn attach(&mut self, cache: &FlowCache, role: LinkRole) -> Result<Attached, KernelError> {
        let mut filters = tc::filters(self.rtnl, self.link)?;
        // Cached packets skip the classifiers of pods' links and of VXLAN devices.
        if role != LinkRole::Uplink && filters.iter().any(|filter| filter.own_program.is_none()) {
            return Ok(Attached::Occupied);
        }
        let is_missing = |filters: &[Filter], hook| {
            let id = cache.program(role, hook).id();
            !filters.iter().any(|filter| filter.slot.hook == hook && filter.own_program == Some(id))
        };
        let mut handle = last_slots(&filters).next().map_or(HANDLE, |slot| slot.handle);
        if is_missing(&filters, Hook::Egress) {
            match tc::ensure_clsact(self.rtnl, self.link).map_err(|error| self.refused(error))? {
                Hooks::Present => {}
                Hooks::Created => handle = HANDLE_OF_CREATOR,
                Hooks::IngressOnly if role == LinkRole::Pod && self.replace_ingress_qdisc()? => {
                    (filters, handle) = (Vec::new(), HANDLE_OF_CREATOR);
                }
                Hooks::IngressOnly => return Ok(Attached::Occupied),
            }
        }
        for hook in [Hook::Egress, Hook::Ingress].into_iter().filter(|hook| is_missing(&filters, *hook)) {
            let slot = match (role, hook) {
                (LinkRole::Pod, Hook::Ingress) => Slot::of_guard(self.link),
                _ => Slot { link: self.link, hook, priority: LAST_PRIORITY, handle },
            };
            cache.program(role, hook).attach(slot)?;
        }
        Ok(Attached::Yes)
    }

    /// Replaces the qdisc `ingress` that earlier releases gave a pod's link. Returns false if the link would be unguarded
    /// meanwhile.
    fn replace_ingress_qdisc(&mut self) -> Result<bool, KernelError> {
        if self.guards.is_some_and(|guards| guards.guard_temporarily(self.link).is_err()) {
            return Ok(false);
        }
        let replaced =
            tc::remove_hooks(self.rtnl, self.link).and_then(|()| tc::ensure_clsact(self.rtnl, self.link));
        replaced.map_err(|error| self.refused(error))?;
        self.guards.map_or(Ok(()), |guards| guards.guard(self.link))?;
        Ok(true)
    }

    /// Removes the cache's programs of any agent. A link that needs a BPF guard keeps one.
    pub(crate) fn detach(&mut self) -> Result<(), KernelError> {
        let filters = tc::filters(self.rtnl, self.link)?;
        if let Some(guards) = self.guards {
            guards.remove_cache(self.link)?;
        }
        let is_removed = |filter: &Filter| {
            filter.own_program.is_some() && (self.guards.is_none() || filter.slot.priority == LAST_PRIORITY)
        };
        let is_creator = last_slots(&filters).any(|slot| slot.handle == HANDLE_OF_CREATOR);
        if is_creator && filters.iter().all(is_removed) {
            return tc::remove_hooks(self.rtnl, self.link).map_err(|error| self.refused(error));
        }
        Ok(filters.iter().filter(|filter| is_removed(filter)).try_for_each(|filter| filter.slot.clear())?)
    }

    /// Returns true if the link has a program of the cache.
    pub(crate) fn has_cache(&mut self) -> Result<bool, KernelError> {
        Ok(last_slots(&tc::filters(self.rtnl, self.link)?).next().is_some())
    }

    fn refused(&self, source: Refused) -> KernelError {
        KernelError::Refused {
            action: "change the qdisc of",
            object: format!("interface {}", self.link),
            source,
        }
    }
}

/// Returns the slots of the cache's classifiers, except the one that it shares with a pod's guard.
fn last_slots(filters: &[Filter]) -> impl Iterator<Item = Slot> {
    let own = filters.iter().filter(|filter| filter.own_program.is_some());
    own.map(|filter| filter.slot).filter(|slot| slot.priority == LAST_PRIORITY)
}
