//! Benchmark of the policy compiler alone, with more pods and policies than a real node has today.

use nix::unistd::Pid;
use tartan_oracle::large_cluster;
use tartan_scenarios::figures;

use crate::times;

const ENDPOINTS: usize = 250_000;
const POLICIES: usize = 10_000;

pub(crate) fn many() {
    let (endpoints, policies) = (times(ENDPOINTS), times(POLICIES));
    let this = Pid::this().as_raw();
    let (cpu, memory) = (figures::cpu(this), figures::resident_kib(this));
    let engine =
        large_cluster::filled_engine(u32::try_from(endpoints).unwrap(), u32::try_from(policies).unwrap());
    let cpu = figures::cpu(this) - cpu;
    let memory = figures::resident_kib(this).saturating_sub(memory);
    assert_eq!(engine.policy_count(), policies);
    let what = format!("Compile {policies} policies for {endpoints} pods, 100 of them local");
    figures::below(&format!("{what}: CPU time"), cpu.as_secs_f64(), 5.0, "s");
    figures::row(&format!("{what}: resident memory"), &figures::megabytes(memory), "");
}
