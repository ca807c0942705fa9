//! Converts workloads, such as Deployments, to pods. Each workload becomes one pod with the workload's name.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_saphyr::Error;
use tartan_model::Name;
use tartan_objects::core_v1::{Container, CoreVersion, InitContainer, Pod, PodKind, PodSpec, PodStatus};
use tartan_objects::label::Labels;
use tartan_objects::meta::ObjectMeta;
use tartan_objects::object::{self, Object};
use tartan_objects::policy::Parts;

/// Kinds that have a pod template.
const KINDS: [&str; 10] = [
    "Deployment",
    "StatefulSet",
    "DaemonSet",
    "ReplicaSet",
    "ReplicationController",
    "Job",
    "CronJob",
    "Rollout",
    "DeploymentConfig",
    "CloneSet",
];
/// Service account of pods that do not specify one (Kubernetes documentation, "Service Accounts").
const ACCOUNT: &str = "default";

#[derive(Deserialize)]
struct Workload {
    metadata: ObjectMeta,
    #[serde(default)]
    spec: Option<Spec>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Spec {
    template: Option<Template>,
    /// Set only in CronJobs.
    job_template: Option<JobTemplate>,
    /// Set only in Pods. Workloads have this field in their pod template.
    host_network: Option<bool>,
}

#[derive(Deserialize)]
struct JobTemplate {
    #[serde(default)]
    spec: Option<Box<Spec>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Template {
    metadata: Option<TemplateMeta>,
    spec: Option<TemplateSpec>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct TemplateMeta {
    labels: Option<Labels>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct TemplateSpec {
    containers: Parts<Container>,
    init_containers: Parts<InitContainer>,
    service_account_name: Option<Name>,
    host_network: Option<bool>,
}

/// Returns the pod that represents a workload. Returns `Some(Ok(None))` for a pod or workload with `hostNetwork`, because
/// policies do not apply to it. Returns `None` if the object needs no conversion.
///
/// # Errors
/// Fails if the text is not a valid workload.
pub(crate) fn pod(kind: &str, text: &str) -> Option<Result<Option<Pod>, Error>> {
    let read = || object::from_yaml::<Workload>(text);
    if kind == "Pod" {
        let spec = read().ok()?.spec?;
        return (spec.host_network == Some(true)).then_some(Ok(None));
    }
    KINDS.contains(&kind).then(|| read().map(Workload::pod))
}

/// Appends a number to the name of each pod that differs from an earlier one of that name. Workloads of different kinds can
/// have one name.
pub(crate) fn separate_namesakes(objects: &mut [Object]) {
    let mut seen: BTreeMap<String, Vec<Object>> = BTreeMap::new();
    for object in objects.iter_mut().filter(|object| matches!(object, Object::Pod(_))) {
        let namesakes = seen.entry(object.name()).or_default();
        let index =
            namesakes.iter().position(|other| other.eq_ignoring_source(object)).unwrap_or(namesakes.len());
        if index == namesakes.len() {
            namesakes.push(object.clone());
        }
        if let Object::Pod(pod) = object
            && index > 0
            && let Ok(name) = format!("{}.{}", pod.metadata.name, index + 1).parse()
        {
            pod.metadata.name = name;
        }
    }
}

impl Workload {
    fn pod(self) -> Option<Pod> {
        let Workload { mut metadata, spec } = self;
        let Spec { template, job_template, .. } = spec.unwrap_or_default();
        let of_job = job_template.and_then(|template| template.spec?.template);
        let Template { metadata: of_pod, spec } = template.or(of_job).unwrap_or_default();
        let TemplateSpec { containers, init_containers, service_account_name, host_network } =
            spec.unwrap_or_default();
        metadata.labels = of_pod.and_then(|of_pod| of_pod.labels).unwrap_or_default();
        let service_account_name = service_account_name.or_else(|| ACCOUNT.parse().ok());
        let spec = PodSpec { containers, init_containers, service_account_name };
        let status = PodStatus { is_template: true, ..PodStatus::default() };
        let pod = Pod { api_version: CoreVersion::V1, kind: PodKind::Pod, metadata, spec, status };
        (host_network != Some(true)).then_some(pod)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(kind: &str, spec: &str) -> Option<Pod> {
        let metadata = "{name: web, namespace: shop, labels: {a: b}}";
        let text = format!("kind: {kind}\nmetadata: {metadata}\nspec: {spec}\n");
        pod(kind, &text).expect("a workload").expect("an object")
    }

    #[test]
    fn a_workload_is_read_as_one_pod() {
        let template = "{metadata: {labels: {app: web}}, spec: {containers: [{name: web, image: x, ports: \
                        [{name: http, containerPort: 80}]}]}}";
        for (kind, spec) in [
            ("Deployment", format!("{{replicas: 3, template: {template}}}")),
            ("CronJob", format!("{{jobTemplate: {{spec: {{template: {template}}}}}}}")),
        ] {
            let pod = read(kind, &spec).expect("a pod");
            assert_eq!(pod.metadata.full_name(), "shop/web");
            assert_eq!(pod.metadata.labels.get("app").map(|value| value.as_str()), Some("web"), "{kind}");
            assert_eq!(pod.spec.containers.0.len(), 1);
            assert_eq!(pod.spec.service_account_name.map(String::from).as_deref(), Some("default"));
        }
    }

    #[test]
    fn host_network_pods_are_skipped() {
        assert_eq!(read("DaemonSet", "{template: {spec: {hostNetwork: true}}}"), None);
        assert_eq!(read("Pod", "{hostNetwork: true, containers: []}"), None);
        assert!(pod("Pod", "kind: Pod\nmetadata: {name: web}\nspec: {containers: []}\n").is_none());
        assert!(pod("ConfigMap", "kind: ConfigMap\n").is_none());
    }
}
