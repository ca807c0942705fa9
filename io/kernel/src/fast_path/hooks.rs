//! Attaches the flow cache's programs to one link, and removes them, without disturbing other programs' classifiers.

use tartan_bpf::{FlowCache, Guards, Hook, LinkRole, Slot};

use crate::tc::{self, Filter, Hooks};
use crate::{KernelError, Refused, Rtnl};

/// The cache runs after all other classifiers of an uplink, so that those still see every packet.
const LAST_PRIORITY: u16 = u16::MAX;
const HANDLE: u32 = 0x7474;

/// The result of attaching the cache to a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Attached {
    Yes,
    No,
}

/// The hooks of one link.
pub(crate) struct LinkHooks<'a> {
    pub(crate) rtnl: &'a mut Rtnl,
    pub(crate) link: u32,
    /// The BPF guards, if this link needs them.
    pub(crate) guards: Option<&'a Guards>,
}

impl LinkHooks<'_> {
    /// Attaches both programs, unless they are there. Replaces the programs of previous agents. Skips a link that has a
    /// classifier that the cache would bypass, or a qdisc `ingress` that cannot be replaced.
    pub(crate) fn attach(&mut self, cache: &FlowCache, role: LinkRole) -> Result<Attached, KernelError> {
        let mut filters = tc::filters(self.rtnl, self.link)?;
        // Cached packets skip the classifiers of pods' links and of VXLAN devices.
        if matches!(role, LinkRole::Pod | LinkRole::Tunnel)
            && filters.iter().any(|filter| filter.own_program.is_none())
        {
            return Ok(Attached::No);
        }
        let is_missing = |filters: &[Filter], hook| {
            let id = cache.program(role, hook).id();
            !filters.iter().any(|filter| filter.slot.hook == hook && filter.own_program == Some(id))
        };
        if is_missing(&filters, Hook::Egress) {
            match tc::ensure_clsact(self.rtnl, self.link).map_err(|error| self.refused(error))? {
                Hooks::Created if role == LinkRole::Uplink => {
                    tc::add_mark(self.rtnl, self.link).map_err(|error| self.refused(error))?
                }
                Hooks::Created | Hooks::Present => {}
                Hooks::IngressOnly if role == LinkRole::Pod && self.replace_ingress_qdisc()? => {
                    filters.clear()
                }
                Hooks::IngressOnly => return Ok(Attached::No),
            }
        }
        for hook in [Hook::Egress, Hook::Ingress].into_iter().filter(|hook| is_missing(&filters, *hook)) {
            let slot = match (role, hook) {
                (LinkRole::Pod, Hook::Ingress) => Slot::of_guard(self.link),
                _ => Slot { link: self.link, hook, priority: LAST_PRIORITY, handle: HANDLE },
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

    /// Removes the cache's programs of any agent. A link that needs a BPF guard keeps one. The qdisc stays, because deleting it
    /// would drop packets. Returns true if the link had the cache.
    pub(crate) fn detach(&mut self) -> Result<bool, KernelError> {
        let filters = tc::filters(self.rtnl, self.link)?;
        if let Some(guards) = self.guards {
            guards.remove_cache(self.link)?;
        }
        let own = filters.iter().filter(|filter| filter.own_program.is_some()).map(|filter| filter.slot);
        let mut removed = own.filter(|slot| self.guards.is_none() || slot.priority == LAST_PRIORITY);
        removed.try_for_each(Slot::clear)?;
        Ok(egress_program(&filters).is_some())
    }

    /// Returns the ID of the cache's program for the link's egress, of any agent.
    pub(crate) fn egress_program(&mut self) -> Option<u32> {
        egress_program(&tc::filters(self.rtnl, self.link).ok()?)
    }

    /// Removes the cache's programs from an uplink, and the qdisc if Tartan has added it and no other program uses it.
    pub(crate) fn uninstall(&mut self) -> Result<(), KernelError> {
        self.detach()?;
        if !tc::has_mark(self.rtnl, self.link) {
            return Ok(());
        }
        let remove =
            if tc::filters(self.rtnl, self.link)?.is_empty() { tc::remove_hooks } else { tc::remove_mark };
        remove(self.rtnl, self.link).map_err(|error| self.refused(error))
    }

    /// Returns true if [`LinkHooks::uninstall`] has something to remove.
    pub(crate) fn is_installed(&mut self) -> Result<bool, KernelError> {
        let has_program =
            tc::filters(self.rtnl, self.link)?.iter().any(|filter| filter.own_program.is_some());
        Ok(has_program || tc::has_mark(self.rtnl, self.link))
    }

    fn refused(&self, source: Refused) -> KernelError {
        KernelError::Refused {
            action: "change the qdisc of",
            object: format!("interface {}", self.link),
            source,
        }
    }
}

fn egress_program(filters: &[Filter]) -> Option<u32> {
    filters
        .iter()
        .filter(|filter| filter.slot.priority == LAST_PRIORITY)
        .find_map(|filter| filter.own_program)
}
