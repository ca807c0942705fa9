//! Lints for crates: the allowed dependencies between layers, the crates that `core/` must not depend on, and crate names.

use super::workspace::{DependencyScope, Layer, Lint, Package, Violation, Workspace};

/// All lints in this file.
pub(crate) const LINTS: &[Lint] = &[
    every_crate_is_in_a_layer,
    crates_are_named_like_their_folder,
    layers_only_depend_downwards,
    shipped_code_does_not_depend_on_the_lab,
    core_reaches_no_io,
    domains_do_not_depend_on_each_other,
    io_depends_on_neither_decide_nor_policy,
    the_plugin_has_no_async_runtime,
];

/// Crates that perform I/O, read the clock or run tasks. Crates in `core/` must not depend on them.
const IO_CRATES: [&str; 12] = [
    "tokio",
    "mio",
    "nix",
    "rustix",
    "socket2",
    "rtnetlink",
    "netlink-sys",
    "hyper",
    "kube",
    "rusqlite",
    "libbpf-rs",
    "libbpf-sys",
];

/// Async runtimes and crates that need one. The CNI plugin must not depend on them, because it is started once for every pod.
const RUNTIMES: [&str; 12] = [
    "tokio",
    "mio",
    "hyper",
    "kube",
    "async-std",
    "async-executor",
    "async-global-executor",
    "smol",
    "futures-executor",
    "monoio",
    "glommio",
    "compio",
];

const DOMAINS: [&str; 7] = ["ipam", "policy", "paths", "rib", "bgp", "gossip", "tunnel"];
const DECISIONS: [&str; 2] = ["decide", "policy"];

fn every_crate_is_in_a_layer(workspace: &Workspace) -> Vec<Violation> {
    let elsewhere = workspace.members().filter(|(_, package)| package.layer().is_none());
    elsewhere
        .map(|(_, package)| breach(package, "is in no folder of core, io, apps, lab".into(), "layers"))
        .collect()
}

fn crates_are_named_like_their_folder(workspace: &Workspace) -> Vec<Violation> {
    let misnamed = |(_, package): (usize, &Package)| {
        let expected = expected_name(package, workspace)?;
        (package.name != expected).then(|| {
            breach(package, format!("is called {}, should be {expected}", package.name), "folder is name")
        })
    };
    workspace.members().filter_map(misnamed).collect()
}

fn expected_name(package: &Package, workspace: &Workspace) -> Option<String> {
    let folder = package.folder_name()?;
    let is_engine = |(_, other): (usize, &Package)| is(other, Layer::Core, folder);
    match package.layer()? {
        Layer::Apps | Layer::Xtask => Some(folder.to_owned()),
        // An I/O crate can have the same directory name as its protocol engine in core/, so its name gets the prefix `io-`.
        Layer::Io if workspace.members().any(is_engine) => Some(format!("tartan-io-{folder}")),
        Layer::Core | Layer::Io | Layer::Lab => Some(format!("tartan-{folder}")),
    }
}

fn layers_only_depend_downwards(workspace: &Workspace) -> Vec<Violation> {
    let up = |(from, to): &(&Package, &Package)| match (from.layer(), to.layer()) {
        // Dependencies on lab/ are checked by a separate lint.
        (Some(Layer::Lab), Some(to)) => to == Layer::Xtask,
        (Some(_), Some(Layer::Lab)) => false,
        (Some(from), Some(to)) => to > from,
        _ => false,
    };
    let edges = workspace.own_edges().filter(up);
    edges
        .map(|(from, to)| breach(from, format!("depends on {}", to.name), "apps -> io -> core, never up"))
        .collect()
}

fn shipped_code_does_not_depend_on_the_lab(workspace: &Workspace) -> Vec<Violation> {
    let shipped = |package: &Package| matches!(package.layer(), Some(Layer::Core | Layer::Io | Layer::Apps));
    let lab = |package: &Package| package.layer() == Some(Layer::Lab);
    reaching(workspace, shipped, DependencyScope::Build, lab, "only tests use lab/")
}

fn core_reaches_no_io(workspace: &Workspace) -> Vec<Violation> {
    let from = |package: &Package| package.layer() == Some(Layer::Core);
    reaching(
        workspace,
        from,
        DependencyScope::Build,
        |to| IO_CRATES.contains(&to.name.as_str()),
        "core reaches no I/O",
    )
}

fn domains_do_not_depend_on_each_other(workspace: &Workspace) -> Vec<Violation> {
    let domain = |package: &Package| package.layer() == Some(Layer::Core) && is_one_of(package, &DOMAINS);
    reaching(workspace, domain, DependencyScope::BuildAndOwnTests, domain, "only decide joins the domains")
}

fn io_depends_on_neither_decide_nor_policy(workspace: &Workspace) -> Vec<Violation> {
    let io = |package: &Package| package.layer() == Some(Layer::Io);
    let decision = |to: &Package| to.layer() == Some(Layer::Core) && is_one_of(to, &DECISIONS);
    reaching(
        workspace,
        io,
        DependencyScope::BuildAndOwnTests,
        decision,
        "io depends on neither decide nor policy",
    )
}

fn the_plugin_has_no_async_runtime(workspace: &Workspace) -> Vec<Violation> {
    let plugin = |package: &Package| is(package, Layer::Apps, "tartan-cni");
    reaching(
        workspace,
        plugin,
        DependencyScope::Build,
        |to| RUNTIMES.contains(&to.name.as_str()),
        "the plugin has no async runtime",
    )
}

/// Reports each crate that matches `from` and depends on a `forbidden` crate, directly or indirectly.
fn reaching(
    workspace: &Workspace,
    from: impl Fn(&Package) -> bool,
    through: DependencyScope,
    forbidden: impl Fn(&Package) -> bool,
    lint: &'static str,
) -> Vec<Violation> {
    let mut violations = Vec::new();
    for (place, package) in workspace.members().filter(|(_, package)| from(package)) {
        let found = workspace.reached(place, through).into_iter().filter(|(to, _)| forbidden(to));
        violations.extend(found.map(|(_, chain)| breach(package, format!("reaches {chain}"), lint)));
    }
    violations
}

fn is(package: &Package, layer: Layer, folder: &str) -> bool {
    package.layer() == Some(layer) && package.folder_name() == Some(folder)
}

fn is_one_of(package: &Package, folders: &[&str]) -> bool {
    package.folder_name().is_some_and(|folder| folders.contains(&folder))
}

fn breach(package: &Package, what: String, lint: &'static str) -> Violation {
    Violation { path: package.manifest(), what, lint }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reported(lint: Lint, graph: &[&str]) -> Vec<String> {
        lint(&Workspace::from_graph(graph))
            .iter()
            .map(|breach| format!("{}: {}", breach.path, breach.what))
            .collect()
    }

    #[test]
    fn the_planned_workspace_passes() {
        let workspace = Workspace::from_graph(&[
            "core/ipam -> core/model",
            "core/decide -> core/ipam",
            "core/decide -> core/paths -> core/model",
            "core/model ~> tempfile -> rustix",
            "io/kernel -> core/dataplane -> core/model",
            "io/kernel -> nix",
            "apps/tartand -> core/decide",
            "apps/tartand -> io/kernel",
            "apps/tartan -> io/netlab -> io/kernel",
            "lab/scenarios -> io/netlab",
            "lab/sim -> apps/tartand",
            "apps/tartand ~> lab/sim",
            "apps/tartan-cni -> io/rpc -> nix",
            "xtask -> clap",
        ]);
        assert_eq!(super::super::violations(&workspace), []);
    }

    #[test]
    fn a_crate_outside_the_layers_is_reported() {
        let reported = reported(every_crate_is_in_a_layer, &["attic/model", "core/bgp/codec", "core/model"]);
        assert_eq!(
            reported,
            [
                "attic/model/Cargo.toml: is in no folder of core, io, apps, lab",
                "core/bgp/codec/Cargo.toml: is in no folder of core, io, apps, lab"
            ]
        );
    }

    #[test]
    fn a_misnamed_crate_is_reported() {
        let mut workspace = Workspace::from_graph(&["core/model", "apps/tartand", "xtask"]);
        workspace.packages[0].name = "tartan-nouns".into();
        workspace.packages[1].name = "tartan-tartand".into();
        let violations = crates_are_named_like_their_folder(&workspace);
        let whats: Vec<&str> = violations.iter().map(|breach| breach.what.as_str()).collect();
        assert_eq!(
            whats,
            ["is called tartan-nouns, should be tartan-model", "is called tartan-tartand, should be tartand"]
        );
    }

    #[test]
    fn a_dependency_upwards_is_reported() {
        let reported = reported(
            layers_only_depend_downwards,
            &["core/model -> io/kernel", "io/rpc ~> apps/tartand", "lab/sim -> xtask"],
        );
        assert_eq!(
            reported,
            [
                "core/model/Cargo.toml: depends on tartan-kernel",
                "io/rpc/Cargo.toml: depends on tartand",
                "lab/sim/Cargo.toml: depends on xtask"
            ]
        );
    }

    #[test]
    fn a_use_of_the_lab_is_reported() {
        let graph = ["apps/tartand -> lab/vm", "apps/tartan -> io/rpc -> lab/sim", "core/model ~> lab/docs"];
        assert_eq!(
            reported(shipped_code_does_not_depend_on_the_lab, &graph),
            [
                "apps/tartand/Cargo.toml: reaches tartand -> tartan-vm",
                "apps/tartan/Cargo.toml: reaches tartan -> tartan-rpc -> tartan-sim",
                "io/rpc/Cargo.toml: reaches tartan-rpc -> tartan-sim"
            ]
        );
    }

    #[test]
    fn io_reached_through_others_is_reported_with_its_chain() {
        let graph = ["core/api -> core/model -> yaml -> async-yaml -> tokio", "io/rpc -> mio"];
        assert_eq!(
            reported(core_reaches_no_io, &graph),
            [
                "core/api/Cargo.toml: reaches tartan-api -> tartan-model -> yaml -> async-yaml -> tokio",
                "core/model/Cargo.toml: reaches tartan-model -> yaml -> async-yaml -> tokio"
            ]
        );
    }

    #[test]
    fn every_io_crate_is_reported() {
        for name in IO_CRATES {
            assert_eq!(reported(core_reaches_no_io, &[&format!("core/model -> {name}")]).len(), 1, "{name}");
        }
    }

    #[test]
    fn domains_that_depend_on_each_other_are_reported() {
        let reported = reported(
            domains_do_not_depend_on_each_other,
            &["core/ipam -> core/dataplane -> core/paths", "core/bgp ~> core/gossip"],
        );
        assert_eq!(
            reported,
            [
                "core/ipam/Cargo.toml: reaches tartan-ipam -> tartan-dataplane -> tartan-paths",
                "core/bgp/Cargo.toml: reaches tartan-bgp -> tartan-gossip"
            ]
        );
    }

    #[test]
    fn io_that_depends_on_decisions_is_reported() {
        let graph =
            ["io/reconcile -> core/decide", "io/kernel -> core/policy", "apps/tartand -> core/decide"];
        assert_eq!(
            reported(io_depends_on_neither_decide_nor_policy, &graph),
            [
                "io/reconcile/Cargo.toml: reaches tartan-reconcile -> tartan-decide",
                "io/kernel/Cargo.toml: reaches tartan-kernel -> tartan-policy"
            ]
        );
    }

    #[test]
    fn a_plugin_with_a_runtime_is_reported() {
        for name in RUNTIMES {
            let reported =
                reported(the_plugin_has_no_async_runtime, &[&format!("apps/tartan-cni -> io/rpc -> {name}")]);
            assert_eq!(
                reported,
                [format!("apps/tartan-cni/Cargo.toml: reaches tartan-cni -> tartan-rpc -> {name}")]
            );
        }
    }
}
