//! Runs the commands in the Kubernetes guides, and checks that the guides show their real output.

use crate::common::Shared;

#[test]
fn the_guides_show_real_output() {
    let Some(cluster) = Shared::find() else { return };
    cluster.wait_until_healthy_cluster();
    for page in ["docs/guides/kubernetes.md", "docs/guides/kubernetes-lab.md"] {
        cluster.check_page(page);
    }
}
