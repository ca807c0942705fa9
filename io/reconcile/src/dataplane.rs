//! The reconciler's interface to the kernel.

use tartan_dataplane::{KernelState, Row, Step, StepError, SysctlKey};
use tartan_kernel::{Kernel, KernelError, KernelEvents};

/// A real or simulated kernel that the reconciler can read, change and receive notifications from.
pub trait Dataplane {
    /// Reads the whole state, including the given sysctls.
    fn read(&mut self, sysctls: &[SysctlKey]) -> Result<KernelState, KernelError>;

    /// Reads only Tartan's routes.
    fn read_routes(&mut self) -> Result<Vec<Row>, KernelError>;

    /// Reads only Tartan's nftables ruleset.
    fn read_ruleset(&mut self) -> Result<Vec<Row>, KernelError>;

    /// Reads only Tartan's nftables policy table.
    fn read_policy(&mut self) -> Result<Vec<Row>, KernelError>;

    /// Reads a sysctl. Returns `None` if the kernel does not have it.
    fn read_sysctl(&mut self, key: &SysctlKey) -> Option<Row>;

    /// Applies the steps in order, and returns one result per step.
    fn apply(&mut self, steps: &[Step]) -> Vec<Result<(), StepError>>;

    /// Returns the notifications that arrived since the last call.
    fn poll_events(&mut self) -> KernelEvents;
}

impl Dataplane for Kernel {
    fn read(&mut self, sysctls: &[SysctlKey]) -> Result<KernelState, KernelError> {
        Kernel::read(self, sysctls)
    }

    fn read_routes(&mut self) -> Result<Vec<Row>, KernelError> {
        Kernel::read_routes(self)
    }

    fn read_ruleset(&mut self) -> Result<Vec<Row>, KernelError> {
        Kernel::read_ruleset(self)
    }

    fn read_policy(&mut self) -> Result<Vec<Row>, KernelError> {
        Kernel::read_policy(self)
    }

    fn read_sysctl(&mut self, key: &SysctlKey) -> Option<Row> {
        Kernel::read_sysctl(self, key)
    }

    fn apply(&mut self, steps: &[Step]) -> Vec<Result<(), StepError>> {
        Kernel::apply(self, steps)
    }

    fn poll_events(&mut self) -> KernelEvents {
        Kernel::poll_events(self)
    }
}
