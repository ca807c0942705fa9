//! Manages the BPF guards: anti-spoofing programs that protect pod links and the node, as an alternative to nftables
//! rules.
//!
//! The sets of the nftables `inet` table remain the source of truth. Each agent copies their elements into the
//! programs' BPF maps.

use std::collections::{BTreeMap, BTreeSet};

use nix::net::if_::if_nametoindex;
use tartan_bpf::{BpfError, Denied, Guards, Pins};
use tartan_dataplane::nftables::TableFamily;
use tartan_dataplane::{Element, Key, Link, LinkKind, Row, Step, StepError};
use tartan_model::IfName;

use crate::apply::StepResult;
use crate::kernel::Kernel;
use crate::marks::is_pod_link_name;
use crate::read::LinkInfo;
use crate::{KernelError, Rtnl, tc, write};

/// The loaded BPF programs, the set elements copied into their maps, and the links that they are attached to.
#[derive(Debug)]
pub(crate) struct Programs {
    pub(crate) guards: Guards,
    pins: Pins,
    /// Set elements by the link that they refer to, which may not exist yet. The key `None` holds node-wide elements.
    elements: BTreeMap<Option<IfName>, BTreeSet<Element>>,
    /// Indexes of the links that have the guard program attached.
    links: BTreeMap<IfName, u32>,
    /// True once the programs of previous agents have been removed.
    has_taken_over: bool,
}

impl Programs {
    pub(crate) fn denied(&self) -> Result<Vec<Denied>, KernelError> {
        Ok(self.guards.denied()?)
    }

    /// Adds an element to the BPF maps or removes it. An element for a link that does not exist yet is kept until the
    /// program is attached to that link.
    fn update(&mut self, element: &Element, present: bool) -> Result<(), BpfError> {
        let link = element.link().cloned();
        let elements = self.elements.entry(link.clone()).or_default();
        let differs = if present { elements.insert(element.clone()) } else { elements.remove(element) };
        let index = link.as_ref().map_or(Some(0), |link| self.links.get(link).copied());
        let done = match index.filter(|_| differs) {
            Some(index) if present => self.guards.insert(element, index),
            Some(index) => self.guards.remove(element, index),
            None => Ok(()),
        };
        // A failed update left the BPF maps unchanged, so roll back the local copy.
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

    /// Attaches the guard program to a link and writes the link's elements to the maps. If an earlier link of this name
    /// had another index, its map entries are removed.
    fn guard(&mut self, requests: &mut Rtnl, link: &IfName, index: u32) -> Result<(), BpfError> {
        let previous = self.links.insert(link.clone(), index).filter(|previous| *previous != index);
        for element in self.elements.get(&Some(link.clone())).into_iter().flatten() {
            if let Some(previous) = previous {
                self.guards.remove(element, previous)?;
            }
            self.guards.insert(element, index)?;
        }
        // An error here matters only if attaching the program fails too.
        let qdisc = tc::ensure_clsact(requests, index);
        self.guards.guard(index).inspect_err(|_| {
            if !is_gone(link, index) {
                tracing::warn!(
                    "cannot enable anti-spoofing on {link}; the request for its qdisc returned {qdisc:?}"
                );
            }
        })
    }

    /// Returns true if the program is attached to the link, and the link's index has not changed since.
    fn is_guarded(&self, link: &IfName, index: u32) -> bool {
        self.links.get(link) == Some(&index) && self.guards.is_guarded(index)
    }

    /// Removes the elements of a deleted link from the maps.
    fn forget(&mut self, index: u32) {
        let gone = self.links.extract_if(.., |_, known| *known == index);
        for (link, _) in gone.collect::<Vec<_>>() {
            for element in self.elements.get(&Some(link)).into_iter().flatten() {
                if let Err(error) = self.guards.remove(element, index) {
                    tracing::debug!("cannot remove a deleted interface's BPF map entry: {error}");
                }
            }
        }
    }

    /// Fills the maps with the elements in `rows`, attaches the program to `links`, and then removes the programs of
    /// previous agents.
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
            Row::Element(element) if element.table == TableFamily::Inet.into() => Some(element),
            _ => None,
        });
        let read: BTreeSet<&Element> = read.collect();
        let stale = self.elements.values().flatten().filter(|element| !read.contains(element));
        for element in stale.cloned().collect::<Vec<_>>() {
            self.update(&element, false)?;
        }
        read.into_iter().try_for_each(|element| self.update(element, true))
    }
}

impl Kernel {
    /// Selects BPF programs for the anti-spoofing checks on routed pods and the node. The next [`Kernel::read`]
    /// attaches and pins them, and removes the pinned programs of previous agents.
    ///
    /// # Errors
    /// Fails if the programs cannot be loaded. Fall back to [`Kernel::use_rules`] in that case.
    pub fn use_programs(&mut self, pins: Pins) -> Result<(), BpfError> {
        let Some(filter) = &mut self.filter else { return Err(BpfError::NoNftables) };
        let guards = Guards::load(pins.clone())?;
        filter.ruleset.set_bpf_guards(true);
        let (elements, links) = (BTreeMap::new(), BTreeMap::new());
        self.programs = Some(Programs { guards, pins, elements, links, has_taken_over: false });
        Ok(())
    }

    /// Selects nftables for the anti-spoofing checks. BPF programs pinned by previous agents are removed once the rules
    /// are written.
    pub fn use_rules(&mut self, pins: Pins) {
        self.programs = None;
        self.former_programs = Some(pins);
        if let Some(filter) = &mut self.filter {
            filter.ruleset.set_bpf_guards(false);
        }
        self.pending.ruleset_stale = true;
    }

    /// Returns true if BPF programs, rather than nftables rules, perform the anti-spoofing checks.
    pub fn is_guarded_by_programs(&self) -> bool {
        self.programs.is_some()
    }

    /// Reattaches the guard program to pod links that lost it or were moved in from another namespace.
    pub(crate) fn restore_guards(&mut self, indexes: &BTreeSet<u32>) {
        self.fast_path.note_links(indexes.iter().copied());
        let Some(programs) = &mut self.programs else { return };
        for index in indexes {
            if self.links.name(*index).is_none() {
                programs.forget(*index);
            }
            let Some(link) = self.links.ours(*index).filter(|link| is_pod_link_name(link.as_str())) else {
                continue;
            };
            if programs.is_guarded(link, *index) {
                continue;
            }
            match programs.guard(&mut self.requests, link, *index) {
                Ok(()) => tracing::warn!("{link} had lost its BPF program"),
                Err(_) if is_gone(link, *index) => {}
                Err(error) => {
                    tracing::warn!("{link} has no anti-spoofing filter: {}", step_error(error));
                    self.pending.lost = true;
                }
            }
        }
    }

    /// Updates the BPF maps from the rows just read and attaches the guard program to all pod links. If that fails,
    /// switches to nftables permanently.
    pub(crate) fn guard_all(&mut self, seen: &[LinkInfo], rows: &mut [Row]) {
        let ours = |seen: &&LinkInfo| is_pod_link_name(seen.name.as_str()) && self.links.is_ours(seen);
        let links: Vec<(IfName, u32)> =
            seen.iter().filter(ours).map(|seen| (seen.name.clone(), seen.index)).collect();
        let Some(programs) = &mut self.programs else { return };
        if let Err(error) = programs.sync(&mut self.requests, &links, rows) {
            let pins = programs.pins.clone();
            tracing::warn!("BPF is unavailable, so anti-spoofing now uses nftables: {}", step_error(error));
            self.use_rules(pins);
            // Marking the ruleset as not intact keeps links down until the rules are written.
            let rulesets = rows.iter_mut().filter_map(|row| match row {
                Row::Ruleset(ruleset) => Some(ruleset),
                _ => None,
            });
            rulesets.for_each(|ruleset| ruleset.intact = false);
        }
    }

    /// Copies changes of the nftables sets to the BPF maps. A step fails if its element cannot be updated in the maps.
    pub(crate) fn update_programs(&mut self, steps: &[Step], answers: &mut [StepResult]) {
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
            if let Row::Element(element) = row
                && element.table == TableFamily::Inet.into()
            {
                *answer = programs.update(element, present).map_err(step_error);
                // The nftables set was updated but the map was not. Only a full read detects that difference.
                self.pending.lost |= answer.is_err();
            }
        }
    }

    /// Removes the BPF programs of previous agents after nftables has taken over.
    fn remove_former_programs(&mut self) {
        let Some(pins) = self.former_programs.take() else { return };
        self.receive_events();
        self.links.owned_matching(|link| is_pod_link_name(link.as_str())).for_each(tartan_bpf::unguard);
        if let Err(error) = pins.remove() {
            tracing::warn!(
                "cannot remove a previous agent's BPF programs from {}: {error}",
                pins.folder().display()
            );
        }
    }

    /// Returns true if a new link must stay down until the guard program is attached to it.
    pub(crate) fn is_guarded_later(&self, link: &Link) -> bool {
        link.kind == LinkKind::Veth && self.programs.is_some()
    }

    /// Attaches the guard program to newly created pod links and then sets them up. If attaching fails, the link is
    /// deleted.
    pub(crate) fn guard_new_links(&mut self, steps: &[Step], answers: &mut [StepResult]) {
        let created = steps.iter().zip(&*answers).enumerate().filter(|(_, (_, answer))| answer.is_ok());
        let links = created.filter_map(|(position, (step, _))| match step {
            Step::Create { row: Row::Link(link) } if self.is_guarded_later(link) => Some((position, link)),
            _ => None,
        });
        let links: Vec<(usize, &Link)> = links.collect();
        if links.is_empty() {
            return;
        }
        let found = self.find_links(links.iter().map(|(_, link)| &link.name));
        let Some(programs) = &mut self.programs else { return };
        let mut requests = Vec::new();
        for (position, link) in links {
            let index = found.get(&link.name).map(|seen| seen.index).ok_or(StepError::Gone);
            let guarded = index.and_then(|index| {
                let done = programs.guard(&mut self.requests, &link.name, index);
                done.map(|()| index).map_err(step_error)
            });
            match guarded {
                Ok(index) if link.up => requests.push(write::set_link_up(index).request),
                Ok(_) => {}
                Err(error) => {
                    requests.push(write::undo_create_link(&link.name));
                    if let Some(answer) = answers.get_mut(position) {
                        *answer = Err(error);
                    }
                }
            }
        }
        self.requests.request(requests);
    }
}

/// Returns true if a link has been deleted or replaced in the meantime.
pub(crate) fn is_gone(link: &IfName, index: u32) -> bool {
    if_nametoindex(link.as_str()) != Ok(index)
}

fn step_error(error: BpfError) -> StepError {
    let text = match std::error::Error::source(&error) {
        Some(source) => format!("BPF anti-spoofing: {error}: {source}"),
        None => format!("BPF anti-spoofing: {error}"),
    };
    StepError::Kernel { errno: libc::EIO, text }
}
