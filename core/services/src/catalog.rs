//! All known Services and EndpointSlices.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tartan_model::ObjectName;
use tartan_objects::service::Backend;

use crate::{Endpoint, EndpointSlice, Service};

type NamedSlice = (Arc<str>, Arc<EndpointSlice>);

/// Services by name, and EndpointSlices by the name of their Service. Either may exist without the other.
#[derive(Debug, Clone, Default)]
pub struct Catalog {
    services: BTreeMap<ObjectName, Arc<Service>>,
    /// Each Service's slices, with their names. Most Services have only one.
    slices: BTreeMap<ObjectName, Vec<NamedSlice>>,
    /// The Service that each slice belongs to.
    owners: BTreeMap<Arc<str>, ObjectName>,
}

impl Catalog {
    /// Stores or deletes a Service, and returns its previous version.
    pub fn set_service(&mut self, name: &ObjectName, service: Option<Arc<Service>>) -> Option<Arc<Service>> {
        match service {
            Some(service) => self.services.insert(name.clone(), service),
            None => self.services.remove(name),
        }
    }

    /// Stores or deletes a slice. Returns the Services whose endpoints have changed.
    pub fn set_slice(&mut self, name: &str, slice: Option<Arc<EndpointSlice>>) -> BTreeSet<ObjectName> {
        let mut changed = BTreeSet::new();
        let mut old = None;
        if let Some(service) = self.owners.remove(name) {
            let slices = self.slices.entry(service.clone()).or_default();
            old = slices.extract_if(.., |(other, _)| **other == *name).next().map(|(_, slice)| slice);
            if slices.is_empty() {
                self.slices.remove(&service);
            }
            changed.insert(service);
        }
        let is_same = old == slice;
        if let Some((service, slice)) = slice.and_then(|slice| Some((slice.service.clone()?, slice))) {
            let (name, slices) = (Arc::<str>::from(name), self.slices.entry(service.clone()).or_default());
            slices.reserve_exact(1);
            slices.insert(slices.partition_point(|(other, _)| *other < name), (name.clone(), slice));
            self.owners.insert(name, service.clone());
            changed.insert(service);
        }
        if is_same { BTreeSet::new() } else { changed }
    }

    pub fn service(&self, name: &ObjectName) -> Option<&Service> {
        self.services.get(name).map(Arc::as_ref)
    }

    pub fn services(&self) -> impl Iterator<Item = &Service> {
        self.services.values().map(Arc::as_ref)
    }

    /// Returns a Service's slices, ordered by name.
    pub fn slices(&self, service: &ObjectName) -> impl Iterator<Item = &EndpointSlice> + use<'_> {
        self.slices.get(service).into_iter().flatten().map(|(_, slice)| slice.as_ref())
    }

    pub fn endpoints(&self, service: &ObjectName) -> impl Iterator<Item = &Endpoint> + use<'_> {
        self.slices(service).flat_map(EndpointSlice::endpoints)
    }

    /// Returns a Service's backends for policy rules, or `None` if it has no slice.
    pub fn backends(&self, service: &ObjectName) -> Option<Vec<Backend>> {
        // An endpoint can briefly be in two slices.
        let all: BTreeSet<Backend> = self.slices(service).flat_map(EndpointSlice::backends).collect();
        self.slices.contains_key(service).then(|| all.into_iter().collect())
    }
}
