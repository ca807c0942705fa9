//! Parses manifests, which may contain mixed kinds, lists, and concatenated JSON values. Objects that are not for Tartan are
//! skipped.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;
use tartan_model::Name;
use tartan_objects::calico::{self, Diagnostic};
use tartan_objects::istio::routes::{MeshRoute, RouteKey, RouteKind};
use tartan_objects::meta::Source;
use tartan_objects::object::{self, AliasBudget, Document, MAX_OBJECTS, Object, ObjectError, ObjectKind};

use crate::input::items::{self, Part};
use crate::input::kinds;
use crate::input::listed_node;
use crate::input::misspelled;
use crate::input::workload;

/// The words after the kind of a skipped workload to which policies do not apply.
pub(crate) const WITH_HOST_NETWORK: &str = "with hostNetwork";
/// Maximum nesting depth of lists.
const MAX_DEPTH: u8 = 8;

/// Options for reading manifests.
#[derive(Debug, Clone, Default)]
pub(crate) struct ReadOptions {
    /// Namespace for objects that do not specify one.
    pub(crate) namespace: Option<Name>,
    /// Whether objects of kinds that Tartan does not use are errors.
    pub(crate) strict: bool,
    /// True if the file was found in a directory, where files without any object are common (Kustomize, Helm).
    pub(crate) in_folder: bool,
    /// Whether to read each workload as one pod, skip `hostNetwork` pods, and read Kubernetes Nodes.
    pub(crate) as_pods: bool,
    /// Whether to also keep every document as written, even if it is not for Tartan or is not an object.
    pub(crate) keeps_documents: bool,
    /// Whether to collect every object in [`Manifest::surveyed`] instead of rejecting invalid objects or warning about them.
    pub(crate) surveys: bool,
    /// The budget for alias expansion, shared by all files of a command.
    pub(crate) aliases: AliasBudget,
}

/// The parsed contents of a manifest.
#[derive(Debug, Default)]
pub(crate) struct Manifest {
    pub(crate) objects: Vec<Object>,
    /// Istio's routes and entries. Filled only if [`ReadOptions::as_pods`] is set.
    pub(crate) routes: Vec<(RouteKey, MeshRoute)>,
    /// Number of skipped objects, by kind.
    pub(crate) skipped: BTreeMap<String, usize>,
    /// Warnings about keys that have no effect, each with its position and advice.
    pub(crate) warnings: Vec<String>,
    /// Every document as written, with one entry for each list item. Filled only if [`ReadOptions::keeps_documents`] is set.
    pub(crate) documents: Vec<(Value, Source)>,
    /// Every object of any kind. Filled only if [`ReadOptions::surveys`] is set.
    pub(crate) surveyed: Vec<Surveyed>,
    /// True if the text contained a list, even an empty one.
    pub(crate) has_list: bool,
}

/// An object as written, and the result of parsing it.
#[derive(Debug)]
pub(crate) struct Surveyed {
    pub(crate) written: Value,
    /// The object, or why `apply` rejects it. None if it is for another program.
    pub(crate) read: Option<Result<Object, String>>,
}

/// The fields of an object that decide how to read the rest of it.
#[derive(Debug, Default, Deserialize)]
struct Head {
    #[serde(default, rename = "apiVersion")]
    api_version: Option<String>,
    #[serde(default)]
    kind: Option<String>,
    #[serde(default)]
    metadata: Option<HeadMetadata>,
    #[serde(default)]
    items: Option<IgnoredAny>,
}

#[derive(Debug, Default, Deserialize)]
struct HeadMetadata {
    #[serde(default)]
    namespace: Option<String>,
}

/// Parses a manifest, and returns the objects that are for Tartan.
///
/// # Errors
/// Fails if the text is invalid. The message gives the position and the reason.
pub(crate) fn read(file: &str, text: &str, how: &ReadOptions) -> Result<Manifest, String> {
    let mut manifest = Manifest::default();
    let is_json = text.trim_start().starts_with(['{', '[', '/']);
    let is_comment = |line: &str| ["//", "/*"].iter().any(|start| line.trim_start().starts_with(start));
    if let Some(index) = text.lines().position(is_comment).filter(|_| is_json) {
        return Err(format!("{file}:{}: JSON has no comments; remove this line", index + 1));
    }
    let documents = object::documents(text);
    if let Some(Document { offset, .. }) = documents.iter().find(|it| !how.aliases.admits(it.text)) {
        return Err(format!("{file}:{}: {}", offset + 1, AliasBudget::EXCEEDED));
    }
    for Document { offset, text } in documents {
        let part = Part { offset, text: text.into() };
        manifest.add(file, &part, how, 0)?;
        if manifest.objects.len() > MAX_OBJECTS {
            return Err(format!("{file}: contains more than {MAX_OBJECTS} objects"));
        }
    }
    let may_be_empty = manifest.has_list || (how.in_folder && !how.strict);
    if manifest.objects.is_empty()
        && manifest.routes.is_empty()
        && manifest.skipped.is_empty()
        && manifest.surveyed.is_empty()
        && !may_be_empty
    {
        return Err(ObjectError::Empty { file: file.into() }.to_string());
    }
    Ok(manifest)
}

impl Manifest {
    /// Returns the error message for a file that has no objects for Tartan.
    pub(crate) fn nothing_in(&self, file: &str) -> String {
        format!(
            "{file}: no objects of a kind that Tartan uses: found {}; this release supports {}",
            counted(&self.skipped),
            ObjectKind::ALL.map(|kind| kind.to_string()).join(", ")
        )
    }
}

/// Formats kinds with their counts, such as `ConfigMap, 2 Deployment`.
pub(crate) fn counted(kinds: &BTreeMap<String, usize>) -> String {
    let all =
        kinds.iter().map(|(kind, count)| if *count == 1 { kind.clone() } else { format!("{count} {kind}") });
    all.collect::<Vec<_>>().join(", ")
}

impl Manifest {
    /// Adds the object in `part` to the manifest, or all its items if `part` is a list.
    fn add(&mut self, file: &str, part: &Part<'_>, how: &ReadOptions, depth: u8) -> Result<(), String> {
        let first = part.offset + 1;
        if depth > MAX_DEPTH {
            return Err(format!("{file}:{first}: lists are nested too deeply"));
        }
        let values = items::of_json(&part.text);
        let part = match values.as_slice() {
            [] => part,
            [one] => &one.shifted_by(part.offset),
            several => {
                let mut several = several.iter().map(|value| value.shifted_by(part.offset));
                return several.try_for_each(|value| self.add(file, &value, how, depth + 1));
            }
        };
        let head: Head = match object::from_yaml(&part.text) {
            Ok(head) => head,
            Err(_) => Head { kind: written_kind(&part.text), ..Head::default() },
        };
        if let Some(items) = head.items(&part.text) {
            let items = items.map_err(|error| located(file, part, &error))?;
            if items.is_empty() {
                check_keys(file, part, "List")?;
            }
            self.has_list = true;
            let mut items = items.iter().map(|item| head.name_kind(item.shifted_by(part.offset)));
            return items.try_for_each(|item| self.add(file, &item, how, depth + 1));
        }
        if how.surveys {
            head.check_spelling(file, first)?;
            let written: Value = object::from_yaml(&part.text).map_err(|error| {
                match (first..).zip(part.text.lines()).find(|(_, line)| line.contains("{{")) {
                    Some((line, _)) => format!("{file}:{line}: {TEMPLATE}"),
                    None => located(file, part, &error),
                }
            })?;
            let is_ours = head.kind.is_some() && !head.is_foreign();
            let read =
                is_ours.then(|| objects_of(file, part, &head, how).map(|mut all| all.pop()).transpose());
            self.surveyed.extend(written.is_object().then(|| Surveyed { written, read: read.flatten() }));
            return Ok(());
        }
        if how.keeps_documents {
            // Ignore invalid YAML here. It is rejected below if the object is for Tartan.
            let value = object::from_yaml(&part.text);
            self.documents.extend(value.ok().map(|value| (value, Source::new(file, first))));
        }
        let has_kind = !head.kind.as_deref().unwrap_or_default().is_empty();
        // A Chart.yaml has an API version, but only an object also has metadata.
        let is_object = head.api_version.is_some() && head.metadata.is_some();
        if !has_kind && !is_object && depth == 0 && (how.in_folder || how.keeps_documents) && !how.strict {
            *self.skipped.entry("document without a kind".into()).or_default() += 1;
            return Ok(());
        }
        let kind = head.kind.as_deref().unwrap_or_default();
        if let Some(pod) = how.as_pods.then(|| workload::pod(kind, &part.text)).flatten() {
            let pod = pod.map_err(|error| located(file, part, &error))?;
            check_keys(file, part, kind)?;
            match pod {
                Some(pod) => {
                    self.objects.push(Object::Pod(pod).from_source(Some(Source::new(file, first))));
                }
                None => *self.skipped.entry(format!("{kind} {WITH_HOST_NETWORK}")).or_default() += 1,
            }
            return Ok(());
        }
        let version = head.api_version.as_deref();
        if how.as_pods && (version, kind) == (Some("v1"), "Node") {
            let node =
                listed_node::from_kubernetes(&part.text).map_err(|error| located(file, part, &error))?;
            self.objects.push(Object::Node(node).from_source(Some(Source::new(file, first))));
            return Ok(());
        }
        if let Some(kind) = RouteKind::of(version.unwrap_or_default(), kind).filter(|_| how.as_pods) {
            let written = object::from_yaml(&part.text).map_err(|error| located(file, part, &error))?;
            if let Some(route) = MeshRoute::read(kind, &written) {
                self.routes.push(route);
                return Ok(());
            }
        }
        head.check_spelling(file, first)?;
        if !how.strict && head.is_foreign() {
            // `lint` reports such a policy as a finding.
            if let Some(advice) = kinds::replacement(version, kind).filter(|_| !how.keeps_documents) {
                return Err(format!(
                    "{file}:{first}: Tartan does not enforce {}: {advice}",
                    head.full_kind()
                ));
            }
            if kinds::is_openshift_template(version, kind) && holds_policy(&part.text) {
                return Err(format!(
                    "{file}:{first}: this Template holds a policy; render it first, with `oc process --local`"
                ));
            }
            if let Some(product) = kinds::importer(version, kind).filter(|_| !how.as_pods) {
                return Err(format!(
                    "{file}:{first}: {} has no effect: convert it with `tartan import {product}`",
                    short(kind)
                ));
            }
            *self.skipped.entry(head.full_kind()).or_default() += 1;
            return Ok(());
        }
        for mut object in objects_of(file, part, &head, how)? {
            if let (Object::Node(node), true) = (&mut object, how.as_pods) {
                node.spec.addresses = listed_node::addresses(&part.text);
            }
            let warnings = calico::warnings(object.kind(), &part.text).into_iter();
            self.warnings.extend(warnings.map(|Diagnostic { line, column, message }| {
                format!("{file}:{}:{column}: {message}", part.offset + line)
            }));
            if let Object::EgressGateway(gateway) = &object
                && let Some(namespace) =
                    head.metadata.as_ref().and_then(|metadata| metadata.namespace.as_deref())
                && gateway.spec.namespace_selector.is_none()
            {
                self.warnings.push(format!(
                    "{file}:{first}: an EgressGateway has no namespace, so it selects pods in all of them; add \
                     namespaceSelector: kubernetes.io/metadata.name == '{}'",
                    short(namespace)
                ));
            }
            self.objects.push(object);
        }
        Ok(())
    }
}

/// Returns true unless an OpenShift Template is known to hold no network policy.
fn holds_policy(text: &str) -> bool {
    #[derive(Deserialize)]
    struct Template {
        #[serde(default)]
        objects: Vec<Head>,
    }
    let Ok(Template { objects }) = object::from_yaml(text) else { return true };
    objects.iter().any(|head| {
        let (version, kind) = (head.api_version.as_deref(), head.kind.as_deref().unwrap_or_default());
        let is_ours = ObjectKind::of(version, kind).is_some_and(ObjectKind::is_network_policy);
        is_ours || kinds::replacement(version, kind).is_some()
    })
}

fn check_keys(file: &str, part: &Part<'_>, kind: &str) -> Result<(), String> {
    misspelled::check(kind, &part.text)
        .map_err(|it| format!("{file}:{}: {}", part.offset + it.offset + 1, it.message))
}

/// Parses the objects in a part whose kind Tartan uses.
fn objects_of(file: &str, part: &Part<'_>, head: &Head, how: &ReadOptions) -> Result<Vec<Object>, String> {
    if !head.is_foreign() {
        check_keys(file, part, head.kind.as_deref().unwrap_or_default())?;
    }
    let objects = object::parse(file, &part.text).map_err(|error| {
        let error = match error {
            ObjectError::Text { file, line, column, .. } if has_placeholder(&part.text, line) => {
                ObjectError::Text { file, line, column, reason: TEMPLATE.into() }
            }
            other => other,
        };
        moved(error, part.offset)
    })?;
    let placed = objects.into_iter().map(|object| {
        let source = object.source().map(|source| Source::new(file, source.line + part.offset));
        in_namespace(object.from_source(source), head, how)
            .map_err(|reason| format!("{file}:{}: {reason}", part.offset + 1))
    });
    placed.collect()
}

impl Head {
    /// Returns the items of a list, or `None` if the document is not a list.
    fn items<'a>(&self, text: &'a str) -> Option<Result<Vec<Part<'a>>, serde_saphyr::Error>> {
        let kind = self.kind.as_deref().unwrap_or_default();
        if kind.is_empty() && items::is_array(text) {
            return Some(items::of_array(text));
        }
        let is_list =
            kind.ends_with("List") && known(kind).is_none() || kind.is_empty() && self.items.is_some();
        is_list.then(|| items::of_list(text))
    }

    /// Gives an item without a kind the list's item kind (`Pod` for `PodList`). API servers omit the kind from list items.
    fn name_kind<'a>(&self, item: Part<'a>) -> Part<'a> {
        let kind = self.kind.as_deref().and_then(|kind| kind.strip_suffix("List")).unwrap_or_default();
        let own: Head = object::from_yaml(&item.text).unwrap_or_default();
        match &self.api_version {
            Some(version) if !kind.is_empty() && own.kind.is_none() => item.of_kind(version, kind),
            _ => item,
        }
    }

    /// Fails if the kind is unknown, and probably a misspelling of a known one.
    fn check_spelling(&self, file: &str, line: u64) -> Result<(), String> {
        let (version, kind) = (self.api_version.as_deref(), self.kind.as_deref().unwrap_or_default());
        if self.items.is_some() && strsim::osa_distance(&kind.to_ascii_lowercase(), "list") <= 1 {
            return Err(format!("{file}:{line}: there is no kind {}; did you mean List?", short(kind)));
        }
        let Some(meant) = self.is_foreign().then(|| kinds::misspelling_of(version, kind)).flatten() else {
            return Ok(());
        };
        Err(format!(
            "{file}:{line}: there is no kind {} in {}; did you mean {meant} of {}?",
            short(kind),
            short(version.unwrap_or("any API version")),
            meant.api_version()
        ))
    }

    /// Whether the object is for another program: its kind, or the group that defines the kind, is not one of Tartan's.
    fn is_foreign(&self) -> bool {
        let Some(kind) = self.kind.as_deref().filter(|kind| !kind.is_empty()) else { return false };
        ObjectKind::of(self.api_version.as_deref(), kind).is_none()
    }

    /// Returns the kind for messages, followed by its `apiVersion` if Tartan has a kind with the same name.
    fn full_kind(&self) -> String {
        let kind = short(self.kind.as_deref().unwrap_or_default());
        match (known(&kind), &self.api_version) {
            (Some(_), Some(version)) => format!("{kind} of {}", short(version)),
            _ => kind,
        }
    }
}

const TEMPLATE: &str =
    "this is a template (it contains `{{`); render it first, for example with `helm template`";

/// Returns true if the given line has a template placeholder (`{{`), as used by Helm.
fn has_placeholder(text: &str, line: u64) -> bool {
    let line = usize::try_from(line).ok().and_then(|line| text.lines().nth(line.checked_sub(1)?));
    line.is_some_and(|line| line.contains("{{"))
}

/// Returns the value of the `kind:` line, for text that is not valid YAML, such as a template. If a missing `---` has joined
/// several objects, this prefers a kind that Tartan uses, so that the text is refused and not skipped.
fn written_kind(text: &str) -> Option<String> {
    let kinds = text.lines().filter_map(|line| Some(line.strip_prefix("kind:")?.trim()));
    kinds.min_by_key(|kind| known(kind).is_none()).map(str::to_owned)
}

/// Returns Tartan's kind with this name, if there is one.
fn known(kind: &str) -> Option<ObjectKind> {
    ObjectKind::of(None, kind)
}

fn short(text: &str) -> String {
    text.chars().filter(|c| !c.is_control()).take(64).collect()
}

/// Puts an object without a namespace into the namespace given with `-n`. Fails if the object specifies a different namespace.
fn in_namespace(mut object: Object, head: &Head, how: &ReadOptions) -> Result<Object, String> {
    let Some(wanted) = &how.namespace else { return Ok(object) };
    let written = head.metadata.as_ref().and_then(|metadata| metadata.namespace.as_deref());
    let Some(place) = object.namespace_mut() else { return Ok(object) };
    match written.filter(|written| !written.is_empty()) {
        Some(written) if written != wanted.as_str() => Err(format!(
            "the object is in namespace {}, not in {wanted}: omit -n, or correct one of them",
            short(written)
        )),
        _ => {
            *place = wanted.clone();
            Ok(object)
        }
    }
}

/// Formats a YAML error in `part`, with its line and column in the whole file.
fn located(file: &str, part: &Part<'_>, error: &serde_saphyr::Error) -> String {
    let (line, column) = error.location().map_or((1, 1), |at| (at.line(), at.column()));
    format!("{file}:{}:{column}: {}", part.offset + line, object::reason(&error.to_string()))
}

/// Formats an error in a document that starts after `offset` lines, with its line number in the whole file.
fn moved(error: ObjectError, offset: u64) -> String {
    let moved = match error {
        ObjectError::Text { file, line, column, reason } => {
            ObjectError::Text { file, line: line + offset, column, reason }
        }
        ObjectError::Network { file, line, source } => {
            ObjectError::Network { file, line: line + offset, source }
        }
        ObjectError::TooLarge { file, line } => ObjectError::TooLarge { file, line: line + offset },
        other => other,
    };
    moved.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLICY: &str = "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {name: web}\nspec: {podSelector: {}}\n";
    const DEPLOYMENT: &str = "apiVersion: apps/v1\nkind: Deployment\nmetadata: {name: web}\nspec:\n  \
        template: {metadata: {labels: {app: web}}, spec: {containers: [{name: web}]}}\n";

    fn names(text: &str, how: &ReadOptions) -> Result<Vec<String>, String> {
        read("a.yaml", text, how).map(|manifest| manifest.objects.iter().map(Object::name).collect())
    }

    fn loose(text: &str) -> Result<Vec<String>, String> {
        names(text, &ReadOptions::default())
    }

    #[test]
    fn other_kinds_are_skipped_and_counted() {
        let text = format!("{DEPLOYMENT}--- # the policy\n{POLICY}---\n{DEPLOYMENT}");
        let manifest = read("a.yaml", &text, &ReadOptions::default()).unwrap();
        assert_eq!(manifest.objects.len(), 1);
        assert_eq!(manifest.objects[0].source().unwrap().to_string(), "a.yaml:7");
        assert_eq!(counted(&manifest.skipped), "2 Deployment");
        let strict = names(&text, &ReadOptions { strict: true, ..ReadOptions::default() }).unwrap_err();
        assert!(strict.starts_with("a.yaml:1:1: kind \"Deployment\" is not known"), "{strict}");
        let none = read("a.yaml", DEPLOYMENT, &ReadOptions::default()).unwrap();
        assert!(none.objects.is_empty() && none.nothing_in("a.yaml").contains("found Deployment;"));
    }

    #[test]
    fn all_forms_of_lists_and_json_are_accepted() {
        let policy = |name: &str| {
            format!(
                r#"{{"apiVersion":"networking.k8s.io/v1","kind":"NetworkPolicy","metadata":{{"name":"{name}","namespace":"shop"}},"spec":{{"podSelector":{{}}}}}}"#
            )
        };
        let (a, b) = (policy("a"), policy("b"));
        for text in [
            format!(
                r#"{{"apiVersion":"v1","kind":"List","items":[{a},{b}],"metadata":{{"resourceVersion":""}}}}"#
            ),
            format!(r#"{{"kind":"NetworkPolicyList","items":[{a},{b}]}}"#),
            format!("[{a},\n{b}]"),
            format!("{a}\n{b}\n"),
            format!("{a}{b}"),
            format!("apiVersion: v1\nitems:\n- {a}\n- {b}\nkind: List\n"),
        ] {
            assert_eq!(
                loose(&text).as_deref(),
                Ok(["shop/a".to_owned(), "shop/b".to_owned()].as_slice()),
                "{text}"
            );
        }
        assert_eq!(loose(&a).unwrap(), ["shop/a"]);
        let wrong = loose("kind: List\nitems:\n- {kind: NetworkPolicy, metadata: {name: bad}, spec: 7}\n")
            .unwrap_err();
        assert!(wrong.starts_with("a.yaml:3:"), "{wrong}");
        // A list that is not valid YAML.
        let wrong = loose("kind: List\nitems:\n- kind: Pod\n   metadata: {name: bad}\n").unwrap_err();
        assert!(wrong.starts_with("a.yaml:4:12: "), "{wrong}");
    }

    #[test]
    fn an_invalid_service_beside_a_valid_object_is_an_error() {
        let service =
            "apiVersion: v1\nkind: Service\nmetadata: {name: web}\nspec: {ports: [{port: eighty}]}\n";
        let refused = loose(&format!("{POLICY}---\n{service}")).unwrap_err();
        assert!(refused.starts_with("a.yaml:9:"), "{refused}");
    }

    #[test]
    fn policies_and_settings_of_other_products_are_errors() {
        for (version, kind) in
            [("cilium.io/v2", "CiliumNetworkPolicy"), ("metallb.io/v1beta1", "IPAddressPool")]
        {
            let refused = loose(&format!("{POLICY}---\napiVersion: {version}\nkind: {kind}\n")).unwrap_err();
            assert!(refused.starts_with("a.yaml:6: ") && refused.contains(kind), "{refused}");
        }
    }

    #[test]
    fn a_template_is_reported_as_a_template() {
        let template = POLICY.replace("{name: web}", "{name: {{ .Release.Name }}}");
        let refused = loose(&template).unwrap_err();
        assert!(refused.contains("this is a template"), "{refused}");
    }

    #[test]
    fn namespace_flag_applies_to_objects_without_a_namespace() {
        let shop = ReadOptions { namespace: Some("shop".parse().unwrap()), ..ReadOptions::default() };
        assert_eq!(names(POLICY, &shop).unwrap(), ["shop/web"]);
        assert_eq!(loose(POLICY).unwrap(), ["default/web"]);
        let other = POLICY.replace("{name: web}", "{name: web, namespace: bar}");
        let refused = names(&other, &shop).unwrap_err();
        assert!(refused.starts_with("a.yaml:1: the object is in namespace bar, not in shop"), "{refused}");
    }

    #[test]
    fn kinds_of_other_groups_and_templates_are_skipped() {
        let knative = "apiVersion: serving.knative.dev/v1\nkind: Service\n";
        let template = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: {{ .Release.Name }}}\n";
        let text = format!("{knative}---\n{template}---\n{POLICY}");
        let manifest = read("a.yaml", &text, &ReadOptions::default()).unwrap();
        assert_eq!(manifest.objects.len(), 1);
        assert_eq!(counted(&manifest.skipped), "ConfigMap, Service of serving.knative.dev/v1");
        assert!(loose("replicas: 3\n").is_err());
        let folder = ReadOptions { in_folder: true, ..ReadOptions::default() };
        assert_eq!(names("replicas: 3\n", &folder), Ok(Vec::new()));
    }

    #[test]
    fn calico_objects_are_read_and_kubernetes_nodes_are_skipped() {
        let node = "apiVersion: v1\nkind: Node\nmetadata: {name: n1}\n";
        let calico = node.replace("v1", "projectcalico.org/v3");
        let configuration = "apiVersion: crd.projectcalico.org/v1\nkind: BGPConfiguration\nmetadata: {name: default}\n\
            spec: {logSeverityScreen: Debug}\n";
        let text = format!("{node}---\n{calico}---\n{configuration}");
        let manifest = read("a.yaml", &text, &ReadOptions::default()).unwrap();
        assert_eq!(manifest.objects.iter().map(Object::name).collect::<Vec<_>>(), ["n1", "default"]);
        assert_eq!(counted(&manifest.skipped), "Node of v1");
        assert_eq!(
            manifest.warnings,
            ["a.yaml:12:27: logSeverityScreen has no effect: set `log` in tartand.toml"]
        );
    }

    #[test]
    fn errors_have_the_lines_of_the_file() {
        let wrong = loose(&format!("{POLICY}---\n{}", POLICY.replace("{podSelector: {}}", "7"))).unwrap_err();
        assert!(wrong.starts_with("a.yaml:9:7: "), "{wrong}");
    }
}
