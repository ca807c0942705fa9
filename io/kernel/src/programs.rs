//! BPF programs that guard pods' links and the node instead of nftables rules.
//!
//! The elements of table inet stay in its sets. The programs have copies in their maps, which each agent fills from there.

use std::collections::{BTreeMap, BTreeSet};

use nix::net::if_::if_nametoindex;
use tartan_bpf::{BpfError, Denied, Guards, Pins};
use tartan_dataplane::nftables::TableFamily;
use tartan_dataplane::{Element, ElementValue, Key, Link, LinkKind, Row, Step, StepError};
use tartan_model::IfName;

use crate::apply::Answer;
use crate::kernel::Kernel;
use crate::marks::is_of_pod;
use crate::read::LinkInfo;
use crate::{KernelError, Rtnl, write};

/// The loaded programs, their elements, and the links that they guard.
#[derive(Debug)]
pub(crate) struct Programs {
    guards: Guards,
    pins: Pins,
    /// Elements by the link that they name, which may not exist yet; None for those of the node.
    elements: BTreeMap<Option<IfName>, BTreeSet<ElementValue>>,
    /// Indexes of guarded links.
    links: BTreeMap<IfName, u32>,
    /// Whether the programs of previous agents are removed.
    has_taken_over: bool,
}

impl Programs {
    pub(crate) fn denied(&self) -> Result<Vec<Denied>, KernelError> {
        Ok(self.guards.denied()?)
    }

    /// Adds or removes an element. One of a missing link is stored until the link is guarded.
    fn update(&mut self, element: &ElementValue, present: bool) -> Result<(), BpfError> {
        let link = element.link().cloned();
        let elements = self.elements.entry(link.clone()).or_default();
        let differs = if present { elements.insert(element.clone()) } else { elements.remove(element) };
        let index = link.as_ref().map_or(Some(0), |link| self.links.get(link).copied());
        let done = match index.filter(|_| differs) {
            Some(index) if present => self.guards.insert(element, index),
            Some(index) => self.guards.remove(element, index),
            None => Ok(()),
        };
        // A refused update leaves the maps as they were.
        if done.is_err() && present {
            elements.remove(element);
        } else if done.is_err() {
            elements.insert(element.clone());
        }
        if elements.is_empty() {
            self.elements.remove(&link);
        }
        done
    }

    /// Guards a link. Its index may differ from that of a previous link of this name.
    fn guard(&mut self, requests: &mut Rtnl, link: &IfName, index: u32) -> Result<(), BpfError> {
        let previous = self.links.insert(link.clone(), index).filter(|previous| *previous != index);
        for element in self.elements.get(&Some(link.clone())).into_iter().flatten() {
            if let Some(previous) = previous {
                self.guards.remove(element, previous)?;
            }
            self.guards.insert(element, index)?;
        }
        // The link may have the qdisc already, so its refusal matters only if the program is refused, too.
        let qdisc = requests.request(vec![write::give_ingress(index)]);
        self.guards.guard(index).inspect_err(|_| {
            tracing::warn!("cannot guard {link}; the request for its ingress qdisc returned {qdisc:?}");
        })
    }

    /// Whether a link has its program and is the one that was guarded under this name.
    fn is_guarded(&self, link: &IfName, index: u32) -> bool {
        self.links.get(link) == Some(&index) && self.guards.is_guarded(index)
    }

    /// Removes the elements of a deleted link from the maps.
    fn forget(&mut self, index: u32) {
        let gone = self.links.extract_if(.., |_, known| *known == index);
        for (link, _) in gone.collect::<Vec<_>>() {
            for element in self.elements.get(&Some(link)).into_iter().flatten() {
                if let Err(error) = self.guards.remove(element, index) {
                    tracing::debug!("an element of a deleted link stays in a map: {error}");
                }
            }
        }
    }

    /// Fills the maps with the elements that were read, guards these links, and then removes the programs of previous agents.
    fn sync(&mut self, requests: &mut Rtnl, links: &[(IfName, u32)], rows: &[Row]) -> Result<(), BpfError> {
        self.sync_elements(rows)?;
        for (link, index) in links {
            if self.is_guarded(link, *index) {
                continue;
            }
            if self.links.get(link) == Some(index) {
                tracing::warn!("{link} had lost its BPF program");
            }
            match self.guard(requests, link, *index) {
                Err(_) if is_gone(link, *index) => {}
                other => other?,
            }
        }
        if !self.has_taken_over {
            self.guards.take_over()?;
            self.has_taken_over = true;
        }
        Ok(())
    }

    fn sync_elements(&mut self, rows: &[Row]) -> Result<(), BpfError> {
        let read = rows.iter().filter_map(|row| match row {
            Row::Element(Element { table: TableFamily::Inet, value }) => Some(value),
            _ => None,
        });
        let read: BTreeSet<&ElementValue> = read.collect();
        let stale = self.elements.values().flatten().filter(|element| !read.contains(element));
        for element in stale.cloned().collect::<Vec<_>>() {
            self.update(&element, false)?;
        }
        read.into_iter().try_for_each(|element| self.update(element, true))
    }
}

impl Kernel {
    /// Lets BPF programs guard routed pods and the node, from the next [`Kernel::read`] on, and pins them. The pinned programs of
    /// previous agents are removed then.
    ///
    /// # Errors
    /// When the kernel does not support the programs; then use nftables.
    pub fn use_programs(&mut self, pins: Pins) -> Result<(), BpfError> {
        let Some(filter) = &mut self.filter else { return Err(BpfError::NoNftables) };
        let guards = Guards::load(pins.clone())?;
        filter.ruleset.leave_to_programs(true);
        let (elements, links) = (BTreeMap::new(), BTreeMap::new());
        self.programs = Some(Programs { guards, pins, elements, links, has_taken_over: false });
        Ok(())
    }

    /// Lets nftables guard. BPF programs that previous agents have pinned are removed once the rules are written.
    pub fn use_rules(&mut self, pins: Pins) {
        self.programs = None;
        self.former_programs = Some(pins);
        if let Some(filter) = &mut self.filter {
            filter.ruleset.leave_to_programs(false);
        }
        self.pending.ruleset_stale = true;
    }

    /// Whether BPF programs guard, and not nftables.
    pub fn is_guarded_by_programs(&self) -> bool {
        self.programs.is_some()
    }

    /// Guards pods' links that lost their program or came from another namespace.
    pub(crate) fn guard_again(&mut self, indexes: &BTreeSet<u32>) {
        let Some(programs) = &mut self.programs else { return };
        for index in indexes {
            if self.links.name(*index).is_none() {
                programs.forget(*index);
            }
            let Some(link) = self.links.ours(*index).filter(|link| is_of_pod(link.as_str())) else {
                continue;
            };
            if programs.is_guarded(link, *index) {
                continue;
            }
            match programs.guard(&mut self.requests, link, *index) {
                Ok(()) => tracing::warn!("{link} had lost its BPF program"),
                Err(_) if is_gone(link, *index) => {}
                Err(error) => {
                    tracing::warn!("{link} has no guard: {}", explain(error));
                    self.pending.lost = true;
                }
            }
        }
    }

    /// Updates the programs from what was read, and guards all links of pods. If that fails, nftables guards from now on.
    pub(crate) fn guard_all(&mut self, seen: &[LinkInfo], rows: &mut [Row]) {
        let ours = |seen: &&LinkInfo| is_of_pod(seen.name.as_str()) && self.links.is_ours(seen);
        let links: Vec<(IfName, u32)> =
            seen.iter().filter(ours).map(|seen| (seen.name.clone(), seen.index)).collect();
        let Some(programs) = &mut self.programs else { return };
        if let Err(error) = programs.sync(&mut self.requests, &links, rows) {
            let pins = programs.pins.clone();
            tracing::warn!("nftables guards pods from now on, as BPF programs cannot: {}", explain(error));
            self.use_rules(pins);
            // An incomplete ruleset keeps links down until the rules are written.
            let rulesets = rows.iter_mut().filter_map(|row| match row {
                Row::Ruleset(ruleset) => Some(ruleset),
                _ => None,
            });
            rulesets.for_each(|ruleset| ruleset.intact = false);
        }
    }

    /// Copies changes of the nftables sets to the programs. A step fails if the programs refuse its element.
    pub(crate) fn update_programs(&mut self, steps: &[Step], answers: &mut [Answer]) {
        let done = steps.iter().zip(&*answers).find(|(step, _)| step.key() == Key::Ruleset);
        let done = done.filter(|(_, answer)| answer.is_ok()).map(|(step, _)| step);
        if matches!(done, Some(Step::Remove { .. }))
            && let Some(programs) = self.programs.take()
        {
            self.use_rules(programs.pins);
        }
        if done.is_some() && self.programs.is_none() {
            self.remove_former_programs();
        }
        let Some(programs) = &mut self.programs else { return };
        for (step, answer) in steps.iter().zip(answers).filter(|(_, answer)| answer.is_ok()) {
            let (row, present) = match step {
                Step::Create { row } | Step::Change { to: row, .. } => (row, true),
                Step::Remove { row } => (row, false),
            };
            if let Row::Element(Element { table: TableFamily::Inet, value }) = row {
                *answer = programs.update(value, present).map_err(explain);
                // The set has the element, so only a full read finds the difference.
                self.pending.lost |= answer.is_err();
            }
        }
    }

    /// Removes the programs of previous agents, after nftables has taken over.
    fn remove_former_programs(&mut self) {
        let Some(pins) = self.former_programs.take() else { return };
        self.receive_events();
        self.links.ours_where(|link| is_of_pod(link.as_str())).for_each(tartan_bpf::unguard);
        if let Err(error) = pins.remove() {
            tracing::warn!("BPF programs of a previous agent stay in {}: {error}", pins.folder().display());
        }
    }

    /// Whether a new link stays down until a program guards it.
    pub(crate) fn is_guarded_later(&self, link: &Link) -> bool {
        link.kind == LinkKind::Veth && self.programs.is_some()
    }

    /// Guards pods' links that were just created, then sets them up. A link that cannot be guarded is deleted.
    pub(crate) fn guard_made(&mut self, steps: &[Step], answers: &mut [Answer]) {
        let created = steps.iter().zip(&*answers).enumerate().filter(|(_, (_, answer))| answer.is_ok());
        let links = created.filter_map(|(position, (step, _))| match step {
            Step::Create { row: Row::Link(link) } if self.is_guarded_later(link) => Some((position, link)),
            _ => None,
        });
        let links: Vec<(usize, &Link)> = links.collect();
        if links.is_empty() {
            return;
        }
        let found = self.find(links.iter().map(|(_, link)| &link.name));
        let Some(programs) = &mut self.programs else { return };
        let mut requests = Vec::new();
        for (position, link) in links {
            let index = found.get(&link.name).map(|seen| seen.index).ok_or(StepError::Gone);
            let guarded = index.and_then(|index| {
                let done = programs.guard(&mut self.requests, &link.name, index);
                done.map(|()| index).map_err(explain)
            });
            match guarded {
                Ok(index) if link.up => requests.push(write::raise_link(index).request),
                Ok(_) => {}
                Err(error) => {
                    requests.push(write::unmake_link(&link.name));
                    if let Some(answer) = answers.get_mut(position) {
                        *answer = Err(error);
                    }
                }
            }
        }
        self.requests.request(requests);
    }
}

/// Whether a link was deleted or replaced meanwhile.
fn is_gone(link: &IfName, index: u32) -> bool {
    if_nametoindex(link.as_str()) != Ok(index)
}

fn explain(error: BpfError) -> StepError {
    let text = match std::error::Error::source(&error) {
        Some(source) => format!("BPF guards: {error}: {source}"),
        None => format!("BPF guards: {error}"),
    };
    StepError::Kernel { errno: libc::EIO, text }
}
