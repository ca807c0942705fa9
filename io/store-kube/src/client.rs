//! The Kubernetes client: watches, and blocking single requests.

use std::future::Future;
use std::sync::Arc;

use http::uri::Scheme;
use http::{Method, Request, Uri};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;
use serde_json::value::RawValue;
use tartan_threads::Runtime;

use crate::api::{Api, change, get};
use crate::connection::connect;
use crate::resource::Place;
use crate::watch::{Report, Watcher};
use crate::{ConfigError, Event, KubeConfig, KubeError, Resource};

/// The field manager name that the API server records for the agent's writes.
const FIELD_MANAGER: &str = "tartand";
/// The field manager name for applying a status. It must be separate: before Kubernetes 1.22, a manager has one field set for
/// an object and its subresources, so after applying a status it would own no other field and could remove none.
const STATUS_FIELD_MANAGER: &str = "tartand-status";

/// A client of the Kubernetes API. Clones share one background thread, which stops when the last clone is dropped.
#[derive(Clone)]
pub struct KubeClient {
    api: Api,
    runtime: Arc<Runtime>,
    server: Arc<str>,
}

/// The parts of a list response that the client uses.
#[derive(Deserialize)]
struct List {
    metadata: ListMeta,
    items: Option<Vec<Box<RawValue>>>,
}

#[derive(Deserialize)]
struct ListMeta {
    #[serde(rename = "continue", default)]
    next: Option<String>,
}

impl KubeClient {
    /// Reads the configuration and starts the background thread. Does not connect yet, so the caller can wait for the API
    /// server to come up.
    ///
    /// # Errors
    /// Fails if the configuration is unusable or the thread cannot be started.
    pub fn open(config: &KubeConfig) -> Result<KubeClient, ConfigError> {
        let files = if let KubeConfig::InCluster { address_files } = config {
            address_files.clone()
        } else {
            Vec::new()
        };
        let config = config.load()?;
        let server = place(&config.cluster_url).into();
        let runtime = Runtime::start("store-kube").map_err(ConfigError::Thread)?;
        let client = runtime.wait(async move { connect(&config, files) });
        let client =
            client.unwrap_or_else(|| Err(ConfigError::Thread(std::io::ErrorKind::BrokenPipe.into())))?;
        Ok(KubeClient { api: Api::new(client), runtime: Arc::new(runtime), server })
    }

    /// Returns the API server's address as `HOST:PORT`.
    pub fn server(&self) -> &str {
        &self.server
    }

    /// Reports all objects of a kind, and then every change, until `report` returns false. `read` parses each object. Both
    /// closures run on the client's thread, so they must not block and must not hold a clone of the client.
    pub fn watch<T: Send + 'static>(
        &self,
        resource: Resource,
        read: impl Fn(&RawValue) -> T + Send + 'static,
        mut report: impl FnMut(Event<T>) -> bool + Send + 'static,
    ) {
        self.watch_from(resource, Vec::new(), Box::new(move |event| report(event.map(&read))));
    }

    /// Works like [`KubeClient::watch`], for CustomResourceDefinitions or APIServices. Each change also wakes the watches that
    /// wait for that kind.
    pub fn watch_definitions<T: Send + 'static>(
        &self,
        resource: Resource,
        read: impl Fn(&RawValue) -> T + Send + 'static,
        mut report: impl FnMut(Event<T>) -> bool + Send + 'static,
    ) {
        let changes = self.api.definitions().clone();
        self.watch(resource, read, move |event| {
            if let Event::Put(name, _) | Event::Deleted(name) = &event {
                // Sending fails only if no watch is subscribed.
                changes.send(name.as_str().into()).ok();
            }
            report(event)
        });
    }

    /// Works like [`KubeClient::watch`], for a caller that already has the objects named `known`. The first list reports all
    /// objects, and the deletion of those that are gone.
    pub fn watch_from(&self, resource: Resource, known: Vec<String>, report: Report) {
        // The task ends when the thread stops or `report` returns false.
        self.runtime.spawn(Watcher::new(self.api.clone(), resource, known, report).run());
    }

    /// Returns false if the API server was found unreachable and has not responded since. Sends no request.
    pub fn is_reachable(&self) -> bool {
        self.api.is_reachable()
    }

    /// Returns the cluster's ID, which is the UID of `kube-system`, or `None` if that namespace does not exist.
    ///
    /// # Errors
    /// Returns [`KubeError`] if the request fails.
    pub fn cluster_id(&self) -> Result<Option<String>, KubeError> {
        self.wait(|api| async move { api.cluster().await })
    }

    /// Reads an object. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// Returns [`KubeError`] if the request fails.
    pub fn get<T: DeserializeOwned>(&self, resource: &Resource, name: &str) -> Result<Option<T>, KubeError> {
        let text = self.text(object_path(resource, name))?;
        Ok(text.map(|text| serde_json::from_str(text.get())).transpose()?)
    }

    fn text(&self, path: String) -> Result<Option<Box<RawValue>>, KubeError> {
        self.wait(|api| async move { api.get(&path).await })
    }

    /// Reads all objects of a kind. Returns an empty list if the server does not serve the kind.
    ///
    /// # Errors
    /// Returns [`KubeError`] if any page fails. A partial list is never returned.
    pub fn list<T: DeserializeOwned>(&self, resource: &Resource) -> Result<Vec<T>, KubeError> {
        let texts = self.texts(resource.clone())?;
        Ok(texts.iter().map(|text| serde_json::from_str(text.get())).collect::<Result<_, _>>()?)
    }

    fn texts(&self, resource: Resource) -> Result<Vec<Box<RawValue>>, KubeError> {
        self.wait(|api| async move {
            for place in resource.places() {
                match list_at(&api, &resource, place).await {
                    Err(error) if has_status_code(&error, 404) => {}
                    Err(error)
                        if has_status_code(&error, 503)
                            && resource.storage.is_some()
                            && api.is_extension_down(place).await => {}
                    outcome => return outcome,
                }
            }
            Ok(Vec::new())
        })
    }

    /// Writes the fields of `object` by server-side apply, creating the object if it does not exist. Fields that this program
    /// applied earlier and now omits are removed. Fields of other managers are kept.
    ///
    /// # Errors
    /// Returns [`KubeError`] if the request fails.
    pub fn apply(&self, resource: &Resource, name: &str, object: &impl Serialize) -> Result<(), KubeError> {
        self.apply_at(&object_path(resource, name), FIELD_MANAGER, object)
    }

    /// Works like [`KubeClient::apply`], for the object's status subresource.
    ///
    /// # Errors
    /// Returns [`KubeError`] if the request fails.
    pub fn apply_status(
        &self,
        resource: &Resource,
        name: &str,
        object: &impl Serialize,
    ) -> Result<(), KubeError> {
        self.apply_status_as(STATUS_FIELD_MANAGER, resource, name, object)
    }

    /// Works like [`KubeClient::apply_status`] with a different field manager, so that a later `apply_status` does not remove
    /// these fields.
    ///
    /// # Errors
    /// Returns [`KubeError`] if the request fails.
    pub fn apply_status_as(
        &self,
        manager: &str,
        resource: &Resource,
        name: &str,
        object: &impl Serialize,
    ) -> Result<(), KubeError> {
        self.apply_at(&format!("{}/status", object_path(resource, name)), manager, object)
    }

    fn apply_at(&self, path: &str, writer: &str, object: &impl Serialize) -> Result<(), KubeError> {
        let path = format!("{path}?fieldManager={writer}&force=true");
        self.change(Method::PATCH, &path, "application/apply-patch+yaml", object)
    }

    /// Applies a strategic merge patch to an object that other programs also write. It goes through the status subresource, so
    /// it needs only the permission to write the status. Lists with merge keys are merged by key.
    ///
    /// # Errors
    /// Returns [`KubeError`] if the request fails.
    pub fn merge_status(
        &self,
        resource: &Resource,
        name: &str,
        patch: &impl Serialize,
    ) -> Result<(), KubeError> {
        let path = format!("{}/status?fieldManager={FIELD_MANAGER}", object_path(resource, name));
        self.change(Method::PATCH, &path, "application/strategic-merge-patch+json", patch)
    }

    /// Creates an object. Returns false if one with this name already exists.
    ///
    /// # Errors
    /// Returns [`KubeError`] if the request fails.
    pub fn create(&self, resource: &Resource, object: &impl Serialize) -> Result<bool, KubeError> {
        let path = format!("{}?fieldManager={FIELD_MANAGER}", resource.path(resource.first()));
        match self.change(Method::POST, &path, "application/json", object) {
            Ok(()) => Ok(true),
            Err(error) if has_status_code(&error, 409) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Replaces an object. Returns false if it is gone, or no longer has the `resourceVersion` of the new one.
    ///
    /// # Errors
    /// Returns [`KubeError`] if the request fails.
    pub fn replace(
        &self,
        resource: &Resource,
        name: &str,
        object: &impl Serialize,
    ) -> Result<bool, KubeError> {
        let path = format!("{}?fieldManager={FIELD_MANAGER}", object_path(resource, name));
        match self.change(Method::PUT, &path, "application/json", object) {
            Ok(()) => Ok(true),
            Err(error) if has_status_code(&error, 404) || has_status_code(&error, 409) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Deletes an object. Returns false if it does not exist. If `uid` is given, an object with the same name but another UID
    /// is kept, and the result is false.
    ///
    /// # Errors
    /// Returns [`KubeError`] if the request fails.
    pub fn delete(&self, resource: &Resource, name: &str, uid: Option<&str>) -> Result<bool, KubeError> {
        let options = match uid {
            Some(uid) => json!({"preconditions": {"uid": uid}}),
            None => json!({}),
        };
        let outcome = self.change(Method::DELETE, &object_path(resource, name), "application/json", &options);
        match outcome {
            Ok(()) => Ok(true),
            // 409 means that the name now belongs to an object with another UID.
            Err(error) if has_status_code(&error, 404) || has_status_code(&error, 409) => Ok(false),
            Err(error) => Err(error),
        }
    }

    fn change(
        &self,
        method: Method,
        path: &str,
        format: &str,
        body: &impl Serialize,
    ) -> Result<(), KubeError> {
        self.send(change(method, path, format, serde_json::to_vec(body)?)?)
    }

    fn send(&self, request: Request<Vec<u8>>) -> Result<(), KubeError> {
        self.wait(|api| async move { api.fetch(request).await.map(drop) })
    }

    /// Runs a request on the client's thread, and blocks until it finishes.
    fn wait<T, F>(&self, ask: impl FnOnce(Api) -> F) -> Result<T, KubeError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, KubeError>> + Send + 'static,
    {
        self.runtime.wait(ask(self.api.clone())).unwrap_or(Err(KubeError::Ended))
    }
}

/// Returns a URL's `HOST:PORT`, using the scheme's default port if it has none.
fn place(url: &Uri) -> String {
    let usual = if url.scheme() == Some(&Scheme::HTTP) { 80 } else { 443 };
    format!("{}:{}", url.host().unwrap_or_default(), url.port_u16().unwrap_or(usual))
}

/// Reads a list page by page.
async fn list_at(api: &Api, resource: &Resource, place: Place) -> Result<Vec<Box<RawValue>>, KubeError> {
    let (mut items, mut next) = (Vec::new(), None);
    loop {
        let path = resource.page(place, next.as_deref());
        let text = api.fetch(get(&path, resource.accept(true))?).await?;
        let list: List = serde_json::from_slice(&text)?;
        items.extend(list.items.into_iter().flatten());
        next = list.metadata.next.filter(|next| !next.is_empty());
        if next.is_none() {
            return Ok(items);
        }
    }
}

fn object_path(resource: &Resource, name: &str) -> String {
    resource.object_path(resource.first(), name)
}

fn has_status_code(error: &KubeError, code: u16) -> bool {
    error.refusal().is_some_and(|refusal| refusal.code == code)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_has_a_port_even_if_its_url_has_none() {
        for (url, server) in [
            ("https://10.96.0.1/", "10.96.0.1:443"),
            ("https://[fd00:96::1]:6443", "[fd00:96::1]:6443"),
            ("http://api.example.com", "api.example.com:80"),
        ] {
            assert_eq!(place(&url.parse().unwrap()), server);
        }
    }
}
