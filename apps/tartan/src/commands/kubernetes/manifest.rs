//! `tartan manifest`: prints the Helm chart's templates, rendered with the given settings, and Tartan's CRDs.

use anyhow::{Result, anyhow};
use clap::Args;
use serde_json::{Value, json};
use tartan_model::{Authentication, Encryption};
use tartan_objects::network::Preset;
use tartan_objects::object::options;

use super::template::fill_in;
use super::values::{self, Setting};
use crate::input::usage::{Usage, preset};
use crate::output::{Output, json, print, say};

const TEMPLATES: [&str; 4] = [
    include_str!("../../../../../deploy/chart/templates/tartan.yaml"),
    include_str!("../../../../../deploy/chart/templates/installer.yaml"),
    include_str!("../../../../../deploy/chart/templates/admission.yaml"),
    include_str!("../../../../../deploy/chart/templates/change-feed.yaml"),
];
/// The CRDs of the API group `tartan.dev`.
pub(super) const OWN_CRDS: [&str; 5] = [
    include_str!("../../../../../deploy/chart/crds/clusternetworks.yaml"),
    include_str!("../../../../../deploy/chart/crds/egressgateways.yaml"),
    include_str!("../../../../../deploy/chart/crds/nodestates.yaml"),
    include_str!("../../../../../deploy/chart/crds/nodeendpoints.yaml"),
    include_str!("../../../../../deploy/chart/crds/addressblocks.yaml"),
];
/// Protects the CRDs that hold users' objects. Helm needs no such policy, because it never deletes CRDs.
const CRD_PROTECTION: &str = include_str!("../../../../../deploy/crd-protection.yaml");
/// The CRDs of the Calico objects that the agent reads. They are not part of the manifest, because applying them would replace
/// the CRDs that Calico installed.
pub(super) const CALICO_CRDS: &str = include_str!("../../../../../deploy/calico-crds.yaml");

/// Arguments of `tartan manifest`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  tartan manifest | kubectl apply -f -
  tartan manifest --preset canal --set mtu=1400 >tartan.yaml
  tartan manifest --set 'pools=[{cidr: 10.7.0.0/16}]' --set image=registry.example.com/tartan:0.4.0
  tartan manifest --set metrics=true --set secrets=[bgp-passwords]
  # only in clusters where Calico was never installed
  tartan manifest --calico-crds | kubectl create -f -

--set accepts the keys under `spec` of a ClusterNetwork, and image, imagePullSecrets, interface, cniBinDir, cniConfDir, apiServerHost, apiServerPort, kubeletConfigDir, nodePortAddresses, externalIpRanges, arpRateLimit, log, guards, cipher, probes, installerTtlSeconds, secrets, admissionPolicy, loadBalancers, changeFeed, metrics, flowMetrics, flowFile, healthPort, metricsPort, sleevePort, wireguardPort, resources and tolerations. Before Kubernetes 1.30, set admissionPolicy=false. To replace kube-proxy, set network.services=true. Values are YAML, so a list is written in brackets. In a running cluster, only the network keys that you specify are changed.")]
pub(crate) struct Manifest {
    /// The network's preset: flannel; canal, with routed pods; calico, with BGP routing; or weave,
    /// one encrypted Ethernet segment [default: flannel in a new cluster]
    #[arg(long, value_parser = preset)]
    preset: Option<Preset>,
    /// Change a setting; can be repeated
    #[arg(long = "set", value_name = "KEY=VALUE")]
    settings: Vec<Setting>,
    /// Print only the CRDs of the Calico objects that Tartan reads
    #[arg(long, conflicts_with_all = ["preset", "settings"])]
    calico_crds: bool,
}

/// Prints the manifest.
///
/// # Errors
/// Fails if a setting is invalid, or if the settings describe an unsupported network.
pub(crate) fn print_manifest(output: Output, args: &Manifest) -> Result<()> {
    let text = if args.calico_crds { CALICO_CRDS.to_owned() } else { manifest(args)? };
    if output != Output::Json {
        return print(&text);
    }
    let items = serde_saphyr::from_multiple_with_options::<Value>(&text, options());
    let items = items.map_err(|error| anyhow!("the manifest cannot be written as JSON: {error}"))?;
    print(&json(&json!({"apiVersion": "v1", "kind": "List", "items": items}))?)
}

fn manifest(args: &Manifest) -> Result<String> {
    let preset = args.preset.map(|preset| Setting { key: "preset".into(), value: json!(preset) });
    let (mut values, network) =
        values::with_settings(preset.into_iter().chain(args.settings.iter().cloned()))?;
    network.spec.check_retired_values().map_err(|error| Usage(error.to_string()))?;
    let network = network.resolve().map_err(|error| Usage(error.to_string()))?;
    if network.encryption != Encryption::Off && network.authentication == Some(Authentication::Password) {
        say(format_args!(
            "note: encryption needs a password. If the cluster has none yet, run: tartan encryption password \
             ./password; kubectl --namespace tartan-system create secret generic encryption \
             --from-file=./password"
        ));
    }
    let has_admission_policies = values.get("admissionPolicy") != Some(&json!(false));
    if let Some(value) = values.get_mut("admissionPolicy") {
        *value = has_admission_policies.into();
    }
    let objects =
        TEMPLATES.map(|template| fill_in(template, &values)).into_iter().filter(|text| !text.is_empty());
    let parts = objects.chain(OWN_CRDS.map(str::to_owned));
    let parts = parts.chain(has_admission_policies.then(|| CRD_PROTECTION.to_owned()));
    Ok(parts.collect::<Vec<_>>().join("---\n"))
}

#[cfg(test)]
mod tests {
    use tartan_docs::assert_generated_file;

    use super::*;

    fn manifest_of(words: &[&str]) -> Result<String> {
        let setting = |text: &&str| text.parse::<Setting>().unwrap();
        manifest(&Manifest {
            preset: None,
            settings: words.iter().map(setting).collect(),
            calico_crds: false,
        })
    }

    fn objects(text: &str) -> Vec<Value> {
        serde_saphyr::from_multiple_with_options(text, options()).unwrap()
    }

    /// Checks that `deploy/tartan.yaml` is up to date. `cargo xtask bless` regenerates the file.
    #[test]
    fn checked_in_manifest_matches_the_default_output() {
        let text = manifest_of(&[]).unwrap();
        assert_generated_file("deploy/tartan.yaml", &text);
        let own = text.split("kind: CustomResourceDefinition").next().unwrap();
        assert!(own.lines().count() < 700 && !text.contains("{{"), "{own}");
    }

    #[test]
    fn further_agent_settings_become_environment_variables() {
        let text = manifest_of(&["guards=nftables", "probes=false", "log=debug"]).unwrap();
        for (name, value) in [("GUARDS", "nftables"), ("PROBES", "false"), ("LOG", "debug")] {
            assert!(text.contains(&format!("TARTAN_{name}, value: \"{value}\"")), "{name}");
        }
        assert!(
            !manifest_of(&[]).unwrap().contains("TARTAN_PROBES") && manifest_of(&["guards=nft"]).is_err()
        );
    }

    #[test]
    fn settings_are_rendered_and_the_network_is_valid() {
        let words = ["preset=canal", "vxlan.vni=7", "mtu=1400", "interface=en[op]*", "secrets=[bgp]"];
        let text = manifest_of(&[words.as_slice(), &["metrics=true", "image=r.example:5000/t:1"]].concat());
        let objects = objects(&text.unwrap());
        let find = |kind: &str| objects.iter().find(|object| object["kind"] == kind).unwrap();
        let network = find("ConfigMap")["data"]["network.yaml"].as_str().unwrap();
        tartan_objects::object::parse("network.yaml", network).unwrap();
        let spec = tartan_objects::network::Settings::from_yaml(network).unwrap().to_spec();
        assert_eq!(spec, json!({"preset": "canal", "vxlan": {"vni": 7}, "mtu": 1400}));
        let pod = &find("DaemonSet")["spec"]["template"]["spec"];
        let containers = pod["containers"].as_array().unwrap();
        assert_eq!(containers.len(), 2);
        assert!(containers.iter().all(|container| container["image"] == "r.example:5000/t:1"));
        assert_eq!(variable(&containers[0], "TARTAN_INTERFACE"), Some("en[op]*"));
        let mounts = containers[0]["volumeMounts"].as_array().unwrap();
        assert_eq!(mounts.last().unwrap()["mountPath"], "/etc/tartan/secrets/bgp");
        let volume = pod["volumes"].as_array().unwrap().last().unwrap();
        assert_eq!(volume["secret"], json!({"secretName": "bgp", "defaultMode": 0o400, "optional": true}));
    }

    #[test]
    fn the_finished_installer_can_stay_for_gitops_tools() {
        let ttl = |words: &[&str]| {
            let mut job =
                objects(&manifest_of(words).unwrap()).into_iter().find(|it| it["kind"] == "Job").unwrap();
            job["spec"]["ttlSecondsAfterFinished"].take()
        };
        assert_eq!(ttl(&[]), 0);
        assert_eq!(ttl(&["installerTtlSeconds=60"]), 60);
        assert_eq!(ttl(&["installerTtlSeconds=-1"]), Value::Null);
    }

    #[test]
    fn the_arp_rate_limit_reaches_the_agent() {
        let pod = pod_of(&["arpRateLimit=10"]);
        assert_eq!(variable(&pod["spec"]["containers"][0], "TARTAN_ARP_RATE_LIMIT"), Some("10"));
    }

    fn variable<'a>(container: &'a Value, name: &str) -> Option<&'a str> {
        container["env"].as_array()?.iter().find(|variable| variable["name"] == name)?["value"].as_str()
    }

    fn pod_of(words: &[&str]) -> Value {
        let objects = objects(&manifest_of(words).unwrap());
        objects.iter().find(|object| object["kind"] == "DaemonSet").unwrap()["spec"]["template"].clone()
    }

    #[test]
    fn settings_of_the_pod_reach_every_container_that_needs_them() {
        let pod = pod_of(&[
            "metrics=true",
            "apiServerHost=fd00::1",
            "imagePullSecrets=[one, {name: two}]",
            "tolerations=[{key: gpu, operator: Exists}]",
            "resources.limits.memory=200Mi",
            "cniBinDir=/var/lib/cni bin",
            "healthPort=9000",
            "metricsPort=9001",
            "sleevePort=9002",
        ]);
        let (pod, text) = (&pod["spec"], pod.to_string());
        for container in [&pod["initContainers"][1], &pod["containers"][0], &pod["containers"][1]] {
            let address =
                ["HOST", "PORT"].map(|part| variable(container, &format!("KUBERNETES_SERVICE_{part}")));
            assert_eq!(address, [Some("fd00::1"), Some("6443")]);
        }
        assert_eq!(pod["imagePullSecrets"], json!([{"name": "one"}, {"name": "two"}]));
        let tolerated = pod["tolerations"].as_array().unwrap().iter().map(|toleration| &toleration["key"]);
        assert_eq!(tolerated.collect::<Vec<_>>(), ["node.kubernetes.io/not-ready", "gpu"]);
        let resources =
            json!({"requests": {"cpu": "100m", "memory": "100Mi"}, "limits": {"memory": "200Mi"}});
        assert_eq!(pod["containers"][0]["resources"], resources);
        assert_eq!(variable(&pod["containers"][0], "TARTAN_SLEEVE_PORT"), Some("9002"));
        assert!(text.contains(r#""path":"/var/lib/cni bin""#) && !text.contains(r#""path":"/opt/cni/bin""#));
        assert!(!text.contains(":847") && !text.contains("\"847"), "{text}");
    }

    #[test]
    fn changed_settings_of_the_network_restart_the_agents() {
        assert_ne!(pod_of(&["mtu=1400"]), pod_of(&["mtu=1300"]));
    }

    #[test]
    fn installer_name_and_optional_permissions_follow_the_settings() {
        let find = |words: &[&str], kind: &str, name: &str| {
            let is_it =
                |it: &Value| it["kind"] == kind && it["metadata"]["name"].as_str().unwrap().starts_with(name);
            objects(&manifest_of(words).unwrap()).into_iter().find(is_it).unwrap_or_default()
        };
        let installer = |word| find(&[word], "Job", "tartan-installer")["metadata"]["name"].take();
        assert_ne!(installer("mtu=1400"), installer("mtu=1300"));
        let binding = |words| find(words, "ClusterRoleBinding", "tartan-load-balancer")["subjects"].take();
        assert!(binding(&[]).is_null() && binding(&["loadBalancers=true"]).is_array());
        let policy = |words| find(words, "ValidatingAdmissionPolicy", "tartan-agents");
        assert!(policy(&[]).is_object() && policy(&["admissionPolicy=false"]).is_null());
    }

    #[test]
    fn the_secret_for_encryption_is_mounted_once_whether_it_is_named_or_not() {
        let pod = pod_of(&["preset=weave"]);
        assert!(pod.to_string().contains(r#""secretName":"encryption""#));
        assert_eq!(pod_of(&["preset=weave", "secrets=[encryption]"]), pod);
    }

    #[test]
    fn every_mount_has_its_volume() {
        let text = manifest_of(&["secrets=[a, b]", "metrics=true"]).unwrap();
        let objects = objects(&text);
        let agents = objects.iter().find(|object| object["kind"] == "DaemonSet").unwrap();
        let pod = &agents["spec"]["template"]["spec"];
        let list = |of: &Value, key: &str| of[key].as_array().cloned().unwrap_or_default();
        let volumes: Vec<Value> = list(pod, "volumes").iter().map(|volume| volume["name"].clone()).collect();
        for container in [list(pod, "initContainers"), list(pod, "containers")].concat() {
            for mount in list(&container, "volumeMounts") {
                assert!(volumes.contains(&mount["name"]), "{mount}");
            }
        }
    }

    #[test]
    fn obsolete_services_setting_is_refused() {
        for word in ["services=true", "services=false"] {
            assert!(manifest_of(&[word]).is_err(), "{word}");
        }
    }

    #[test]
    fn errors_name_the_invalid_setting() {
        let refused = |word: &str| manifest_of(&[word]).unwrap_err().to_string();
        assert!(refused("colour=blue").starts_with("--set colour: unknown field `colour`"));
        assert!(refused("colour=blue").contains("other settings are admissionPolicy, "));
        assert!(
            refused("metrics=7").starts_with("--set metrics: ") && !refused("metrics=7").contains("other")
        );
        assert!(refused("image=a b").starts_with("--set image: "));
        assert!(refused("interface=can-reach=router").starts_with("--set interface: "));
        for word in
            ["preset=kanal", "cniBinDir=bin", "healthPort=0", "apiServerPort=443", "apiServerHost=https://a"]
        {
            assert!(
                refused(word).starts_with(&format!("--set {}: ", word.split('=').next().unwrap())),
                "{word}"
            );
        }
        for word in [
            "resources.limit.memory=300Mi",
            "resources.limits.memory=lots",
            "resources.limits.memory=50Mi",
            "tolerations=[{kye: a}]",
        ] {
            assert!(refused(word).starts_with(&format!("--set {}", &word[..9])), "{word}");
        }
        assert!(manifest_of(&["resources.limits.memory=0.5Gi", "resources.limits.cpu=1"]).is_ok());
        assert!(refused("healthPort=70000").ends_with("expected a port from 1 to 65535"));
        assert!(refused("secrets=bgp").ends_with("as in [a, b]"));
        assert!(refused("pools=[10.0.0.0/16]").ends_with("as in {cidr: 10.244.0.0/16}"));
        assert!(refused("pools=[]").starts_with("spec.pools: 0 pools"));
        assert!(refused("secrets=[../x]").contains("is not a valid name"));
        assert!(refused("secrets=[bgp, bgp]").contains("bgp is listed twice"));
        let long = "x".repeat(values::MAX_SECRET + 1);
        assert!(refused(&format!("secrets=[{long}]")).contains("has over 56 characters"));
        for wrong in ["mtu", "=7", "a..b=1", "a=[", ".=1"] {
            assert!(wrong.parse::<Setting>().is_err(), "{wrong}");
        }
    }
}
