//! Determines the pod name for a container.

use tartan_api::container::pod_name_for;
use tartan_model::{ContainerId, NameError, PodName};

use crate::environment::PodArgs;
use crate::failure::{Failure, code};

/// Returns the pod name that Kubernetes passed. Outside Kubernetes, the namespace defaults to `default`, and the name is
/// derived from the name that the runtime passed or from the container ID.
pub(crate) fn identity(args: &PodArgs, container: &ContainerId) -> Result<PodName, Failure> {
    let refused = |error: NameError| Failure::new(code::ENVIRONMENT, format!("CNI_ARGS: {error}"));
    if let (Some(namespace), Some(name)) = (&args.namespace, &args.name) {
        return Ok(PodName {
            namespace: namespace.parse().map_err(refused)?,
            name: name.parse().map_err(refused)?,
        });
    }
    let pod = pod_name_for(args.name.as_deref().unwrap_or_default(), container).map_err(refused)?;
    match &args.namespace {
        Some(namespace) => Ok(PodName { namespace: namespace.parse().map_err(refused)?, ..pod }),
        None => Ok(pod),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(namespace: &str, name: &str, container: &str) -> Result<String, u32> {
        let some = |text: &str| Some(text.to_string()).filter(|text| !text.is_empty());
        let args = PodArgs { namespace: some(namespace), name: some(name), ..PodArgs::default() };
        identity(&args, &container.parse().unwrap()).map(|pod| pod.to_string()).map_err(|error| error.code)
    }

    #[test]
    fn pod_name_comes_from_kubernetes_args() {
        assert_eq!(pod("team", "web-0", "c1").as_deref(), Ok("team/web-0"));
        assert_eq!(pod("team", "No Name", "c1"), Err(code::ENVIRONMENT));
        assert_eq!(pod("Team", "", "c1"), Err(code::ENVIRONMENT));
    }

    #[test]
    fn without_kubernetes_the_name_is_derived() {
        assert_eq!(pod("", "", "c1").as_deref(), Ok("default/c1"));
        assert_eq!(pod("", "quirky_Tesla", "c1").as_deref(), Ok("default/quirky-tesla"));
        assert_eq!(pod("", "___", "c1").as_deref(), Ok("default/c1"));
        assert_eq!(pod("", "", "A_b.C-").as_deref(), Ok("default/a-b-c"));
        let long = pod("", "", &"F".repeat(256)).unwrap();
        assert_eq!(long, format!("default/{}", "f".repeat(253)));
    }
}
