//! Derives a pod's workload from its name and labels. Agents do not know the owner references of other nodes' pods.

use std::collections::BTreeMap;

use crate::container::{COMPOSE_PROJECT, COMPOSE_SERVICE};

type Labels = BTreeMap<String, String>;

/// Labels that name an application, the most specific first.
pub const NAME_LABELS: [&str; 5] = [COMPOSE_SERVICE, "app.kubernetes.io/name", "app", "k8s-app", "name"];

/// Labels that differ between the pods or the versions of one workload.
const VOLATILE_LABELS: [&str; 11] = [
    "pod-template-hash",
    "rollouts-pod-template-hash",
    "pod-template-generation",
    "controller-revision-hash",
    "controller-uid",
    "job-name",
    "statefulset.kubernetes.io/pod-name",
    "apps.kubernetes.io/pod-index",
    "app.kubernetes.io/version",
    "helm.sh/chart",
    "version",
];

/// The labels that Docker Compose sets and that are the same for all containers of a service.
const COMPOSE_LABELS: [&str; 2] = [COMPOSE_PROJECT, COMPOSE_SERVICE];

/// A CronJob appends the scheduled time in minutes to the names of its Jobs.
const CRON_SUFFIX_DIGITS: usize = 8;

/// Returns the name of the Deployment, StatefulSet, DaemonSet, Job or application that a pod belongs to, or else its own.
pub fn workload_name(pod: &str, labels: &Labels) -> String {
    let label = |key: &str| labels.get(key).map(String::as_str).filter(|value| !value.is_empty());
    let deployment = || {
        let hash = label("pod-template-hash").or_else(|| label("rollouts-pod-template-hash"))?;
        pod.rsplit_once(&format!("-{hash}-")).map(|(name, _)| name)
    };
    let set = || label("controller-revision-hash").and(pod.rsplit_once('-')).map(|(name, _)| name);
    let job = || {
        let job = label("batch.kubernetes.io/job-name").or_else(|| label("job-name"))?;
        let is_time = |suffix: &str| suffix.len() >= CRON_SUFFIX_DIGITS && suffix.parse::<u64>().is_ok();
        Some(job.rsplit_once('-').filter(|(_, suffix)| is_time(suffix)).map_or(job, |(name, _)| name))
    };
    if let [Some(project), Some(service)] = COMPOSE_LABELS.map(label) {
        return format!("{project}-{service}");
    }
    let application = || NAME_LABELS.into_iter().find_map(label);
    deployment().or_else(set).or_else(job).or_else(application).unwrap_or(pod).into()
}

/// Returns the labels that the next pod of the same workload will probably have.
pub fn stable_labels(labels: &Labels) -> Labels {
    let is_volatile = |key: &str| {
        VOLATILE_LABELS.contains(&key)
            || ["batch.kubernetes.io/", "org.opencontainers."].iter().any(|prefix| key.starts_with(prefix))
            || key.starts_with("com.docker.compose.") && !COMPOSE_LABELS.contains(&key)
    };
    labels
        .iter()
        .filter(|(key, _)| !is_volatile(key))
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(text: &str) -> Labels {
        let pairs = text.split(' ').filter_map(|pair| pair.split_once('='));
        pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
    }

    #[test]
    fn pods_are_named_after_their_controller_or_application() {
        for (pod, written, expected) in [
            ("web-api-7d4b9c8f6-x2k9p", "pod-template-hash=7d4b9c8f6 app=shop", "web-api"),
            ("db-0", "controller-revision-hash=db-5f6 statefulset.kubernetes.io/pod-name=db-0", "db"),
            ("logger-x2k9p", "controller-revision-hash=5f6 pod-template-generation=1", "logger"),
            ("backup-29345678-x2k9p", "job-name=backup-29345678", "backup"),
            ("migrate-2-x2k9p", "job-name=migrate-2", "migrate-2"),
            ("shop-web-1", "com.docker.compose.project=shop com.docker.compose.service=web", "shop-web"),
            ("web-1", "app=web", "web"),
            ("web-1", "app= tier=front", "web-1"),
        ] {
            assert_eq!(workload_name(pod, &labels(written)), expected, "{pod}");
        }
    }

    #[test]
    fn labels_that_change_with_each_rollout_are_not_stable() {
        let all =
            labels("app=web tier=front pod-template-hash=7d4 version=v2 com.docker.compose.oneoff=False");
        assert_eq!(stable_labels(&all), labels("app=web tier=front"));
    }
}
